"""The rule for names of cache namespaces, as HELLO enforces it."""

MAX_NAME_BYTES = 128
# A plan lists every namespace that was cleared.
MAX_PLAN_BYTES = 64 << 20


def is_namespace_name(name: str) -> bool:
    """Return True for 1 to `MAX_NAME_BYTES` bytes of UTF-8 without NUL."""
    return 1 <= len(name.encode()) <= MAX_NAME_BYTES and "\0" not in name


def check_namespace_name(name: str) -> str:
    """Return `name` unchanged, as a pydantic validator.

    Raises:
        ValueError: A client could not use it.
    """
    if not is_namespace_name(name):
        raise ValueError(f"is not a namespace; write 1 to {MAX_NAME_BYTES} bytes without NUL")
    return name
