"""The transport, built from integration/core. Only the methods that say that they block release the GIL."""

from collections.abc import Callable
from typing import Any, TypeAlias

MAX_OPERATIONS: int

_Error: TypeAlias = tuple[int, str]  # An index into ERROR_TYPES, and the message.

def view_address(view: memoryview, writable: bool, /) -> int:
    """Raises ValueError if the view is not contiguous, or is read-only although `writable` is set."""

class Call:
    """One operation. It pins `values` until they are released. `pin` resolves tensors."""

    def __init__(
        self,
        opcode: int,
        flags: int,
        keys: bytes,
        prefix: bytes,
        anchor: bytes,
        values: tuple[Any, ...],
        pin: Callable[[Any, bool], tuple[Any, int, int]],
        timeout: float,
        reply_margin: float,
        /,
    ) -> None: ...
    def state(self) -> int: ...
    def wait(self) -> _Error | None:
        """Block until the call is done."""
    def cancel(self) -> None: ...
    def abandon(self) -> None:
        """Cancel, block until the call is done, and discard its hits."""
    def results(self) -> list[int]: ...
    def card(self) -> int: ...
    def text(self) -> bytes: ...

class Transport:
    """See core/transport.hpp."""

    def __init__(self, address: bytes, timeout: float, unresponsive_timeout: float, /) -> None: ...
    def call(self, call: Call, /) -> _Error | None:
        """Submit and block. If a signal handler raises, the call is abandoned."""
    def submit(self, call: Call, request: object, /) -> None: ...
    def poll(self) -> list[tuple[Any, bool]]: ...
    def is_busy(self, address: int, size: int, /) -> bool: ...
    def add_region(self, fd: int, file_offset: int, padding: int, address: int, size: int, /) -> None: ...
    def report(self, kind: int, message: bytes, /) -> None: ...
    def attach(
        self,
        socket: int,
        pidfd: int,
        release_socket: int,
        regions: bool,
        arena: Any,
        requested: int,
        limits: tuple[int, ...],
        /,
    ) -> None:
        """Start a session, which takes over `pidfd` and `release_socket`. Blocks briefly."""
    def run(self, timeout: float, fd: int, events: int, /) -> bool:
        """Block and drive the transport. Returns True if `fd` is ready, and may return False early."""
    def take_log(self) -> list[tuple[int, str]]: ...
    def counters(self) -> list[tuple[str, int]]: ...
    def last_error(self) -> _Error | None: ...
    def fileno(self) -> int: ...
    def closed(self) -> bool: ...
    def connected(self) -> bool: ...
    def has_session(self) -> bool: ...
    def stop(self) -> None: ...
    def shut_down(self) -> None:
        """Blocks briefly."""
    def close_after_fork(self) -> None: ...
