"""Cheap imports at the start of a program. Only the standard library may be imported here."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def startup_imports(*, hide_rich: bool = False) -> Iterator[None]:
    """Pause the garbage collector while a program imports its modules, and exempt them from later passes.

    Imports create many objects that live as long as the process, so scanning them frees almost nothing.
    This affects the whole process: use it in a program's entry point, never at the top of a module.

    Args:
        hide_rich: Make `import rich` fail meanwhile. structlog imports it if it can, with Pygments, for a
            log format that no daemon uses.
    """
    hidden = hide_rich and "rich" not in sys.modules
    if hidden:
        sys.modules["rich"] = None  # type: ignore[assignment]
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        if hidden:
            del sys.modules["rich"]
