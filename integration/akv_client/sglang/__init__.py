"""SGLang integration: a HiCache storage backend. Start with `backend.py`.

Importing this package does not import SGLang, because `akv run` uses its `refusals` module.
"""

from akv_client.compat.builds import importing_from


def __getattr__(name: str) -> object:
    """Return the backend's class when SGLang looks it up as `AkvStorage`.

    Raises:
        ImportError: The installed SGLang release is untested, or lacks an interface that akv needs.
    """
    if name != "AkvStorage":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    with importing_from("SGLang"):
        from akv_client.sglang.backend import AkvStorage

    return AkvStorage
