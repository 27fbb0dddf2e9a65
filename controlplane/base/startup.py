"""Speeds up a program's imports at startup. This module may import only the standard library."""

import gc
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def startup_imports(*, hide_rich: bool = False) -> Iterator[None]:
    """Pause the garbage collector during imports, and exempt the imported objects from later collections.

    Imports create many objects that live as long as the process, so scanning them frees almost nothing. The
    effect is process-wide, so use this context only in a program's entry point, never at module level.

    Inside the block, Ctrl-C ends the process without a traceback.

    Args:
        hide_rich: Make `import rich` fail inside the block. Otherwise structlog imports rich and Pygments,
            for a log format that no daemon uses.
    """
    hidden = hide_rich and "rich" not in sys.modules
    if hidden:
        sys.modules["rich"] = None  # type: ignore[assignment]
    on_interrupt = signal.getsignal(signal.SIGINT)
    if on_interrupt is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        signal.signal(signal.SIGINT, on_interrupt)
        if hidden:
            del sys.modules["rich"]
