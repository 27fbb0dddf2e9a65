"""The exit codes and messages for errors and Ctrl-C, which all commands share."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from controlplane.base.disk_errors import error_text

_EXIT_ERROR = 2
EXIT_INTERRUPTED = 130
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


@contextmanager
def exit_on_error(*expected: type[Exception]) -> Iterator[None]:
    """Decorate a command to exit with a one-line message on a stop signal or an expected error.

    OSError and ValueError are always expected.
    """
    errors: tuple[type[Exception], ...] = (OSError, ValueError, *expected)
    for number in _STOP_SIGNALS:
        signal.signal(number, _interrupt_once)
    try:
        yield
    except KeyboardInterrupt:
        print("akv: interrupted", file=sys.stderr)
        sys.exit(EXIT_INTERRUPTED)
    except errors as error:
        print(f"akv: {error_text(error)}", file=sys.stderr)
        sys.exit(_EXIT_ERROR)


def _interrupt_once(*_: object) -> None:
    """Raise KeyboardInterrupt and ignore further signals, so that they cannot cut the cleanup short."""
    for number in _STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
    raise KeyboardInterrupt
