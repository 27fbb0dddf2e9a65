"""Validates names of cache namespaces, by the same rule that the gateway applies to a client's HELLO."""

MAX_NAME_BYTES = 128
# A slot plan can be large, because it lists every namespace that was cleared.
MAX_PLAN_BYTES = 64 << 20


def is_namespace_name(name: str) -> bool:
    """Return True for 1 to `MAX_NAME_BYTES` bytes of UTF-8 without NUL."""
    return 1 <= len(name.encode()) <= MAX_NAME_BYTES and "\0" not in name


def check_namespace_name(name: str) -> str:
    """Validate a namespace name for pydantic, and return it unchanged.

    Raises:
        ValueError: The name is empty, is too long or contains NUL.
    """
    if not is_namespace_name(name):
        raise ValueError(f"is not a namespace; write 1 to {MAX_NAME_BYTES} bytes without NUL")
    return name
