"""The transport, built from integration/core.

Times are in seconds and sizes in bytes. Any thread may call a method unless it is marked "I/O thread only". A
method releases the GIL only if it is documented as blocking.
"""

from collections.abc import Callable
from typing import Any, TypeAlias

MAX_CALLS: int
"""Maximum number of pending calls in one transport. Further calls fail with `RequestRefusedError`."""

_Error: TypeAlias = tuple[int, str]  # An index into ERROR_TYPES, and the message.

def view_address(view: memoryview, writable: bool, /) -> int:
    """Return the address of the view's memory, which is valid as long as the view is.

    Raises:
        ValueError: The view is not contiguous, or is read-only although `writable` is set.
    """

class Call:
    """One call of a `Client` method; see core/call.hpp.

    The call keeps its buffers alive until it is released, which means that no card can access them any more.

    `wait`, `cancel` and `abandon` raise RuntimeError unless the call was passed to a transport.
    """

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
        tenant: str,
        /,
    ) -> None:
        """Copy the keys and pin the buffers.

        Args:
            opcode: An opcode of the wire protocol.
            flags: Request flags, such as `wire.PREFIX_ONLY`. They are sent in each frame's status field.
            keys: Concatenated 32-byte keys.
            prefix: The prompt's keys before `keys`, also concatenated.
            anchor: The key whose card the call uses, or empty.
            values: For PUT and GET, a buffer or a list or tuple of buffers per key.
            pin: `pin_buffer`, for objects without the buffer protocol. Its exceptions propagate.
            timeout: Time from now until the call's deadline.
            reply_margin: Time by which the gateway's deadline precedes the call's deadline.
            tenant: A valid name of the tenant to which the call applies, or empty.

        Raises:
            ValueError: `keys` and `values` differ in number, a value is empty, or a buffer is not contiguous
                or, for GET, read-only.
        """
    def state(self) -> int:
        """Return 0 while the call is pending, 1 once it is done, and 2 once it is also released."""
    def wait(self) -> _Error | None:
        """Block until the call is done, and return its error or None. Signal handlers may raise meanwhile."""
    def cancel(self) -> None:
        """Request that the transport complete the call early, with the results received so far."""
    def abandon(self) -> None:
        """Cancel the call, block until it is done, and turn its hits into misses."""
    def results(self) -> list[int]:
        """Return the results that core/call.hpp describes. The call must be done."""
    def card(self) -> int:
        """Return the card id of an EXISTS, or 0 if there is none besides `own_card`. See `Request.card`."""

    def own_card(self) -> int:
        """See `Request.own_card`."""

    def own_keys(self) -> bytes:
        """See `Request.own_keys`."""

    def memory_keys(self) -> bytes:
        """See `Request.memory_keys`."""

    def text(self) -> bytes:
        """Return the body of the STATS reply, or empty bytes if there was no reply. The call must be done."""

class Transport:
    """Runs calls over successive sessions; see core/transport.hpp.

    `execute` and `submit` raise TypeError for a call that was passed to a transport before.
    """

    def __init__(self, address: bytes, timeout: float, unresponsive_timeout: float, /) -> None:
        """Start without a session.

        Args:
            address: The gateway's address, for messages only.
            timeout: Timeout of a CLEAR that is sent again in a new session.
            unresponsive_timeout: The session is closed if the gateway stays silent this long after a missed
                reply.

        Raises:
            OSError: The process is out of descriptors.
        """
    def execute(self, call: Call, /) -> _Error | None:
        """Block until the call has run to completion, and return its error or None.

        If a signal handler raises an exception, the call is abandoned.
        """
    def submit(self, call: Call, request: object, /) -> None:
        """Start the call. `poll` returns `request` for each of its completions."""
    def poll(self) -> list[tuple[Any, bool]]:
        """Remove and return the completions as (request, is_released) pairs, and reset the eventfd."""
    def is_busy(self, address: int, size: int, /) -> bool:
        """Return True if a card may still access part of this memory for a failed or cancelled call."""
    def add_region(self, fd: int, file_offset: int, padding: int, address: int, size: int, /) -> None:
        """Register a `SharedFile` in this and all later sessions. `fd` must stay open until `shut_down`."""
    def report(self, kind: int, message: bytes, /) -> None:
        """Record an error, whose `kind` is an index into ERROR_TYPES, and close the session, if any."""
    def count_outcome(self, selector: int, amount: int, tenant: str, /) -> None:
        """Send a REPORT of missed blocks or restored tokens, if there is a session."""
    def announce(self, text: bytes, /) -> None:
        """Send `text` as an ANNOUNCE in this and all later sessions."""
    def attach(
        self,
        socket: int,
        pidfd: int,
        release_socket: int,
        fence: int,
        regions: bool,
        arena: Any,
        requested: int,
        limits: tuple[int, ...],
        version: int,
        /,
    ) -> None:
        """Start a session. No other session may be open. I/O thread only. Blocks briefly.

        Args:
            socket: The connection, after its handshake. It must stay open while `has_session`.
            pidfd: The gateway's pidfd, or -1. The transport closes it.
            release_socket: The socket on which the gateway signals that a closed session's buffers are free,
                or -1. The transport closes it.
            fence: A pipe that reports POLLHUP once the gateway has exited and its local reads have completed,
                or -1. The transport closes it.
            regions: True if the gateway granted REGISTER.
            arena: A view of the arena, which may be empty. It must stay mapped while `has_session`.
            requested: The arena size that the client asked for. A smaller arena is logged.
            limits: The fields max_batch, credits, max_frame, max_value and max_entries of `Limits`.
            version: The agreed version of the protocol.
        """
    def run(self, timeout: float, fd: int, events: int, /) -> bool:
        """Block and drive the transport. I/O thread only.

        Args:
            timeout: Longest wait, which may be infinite.
            fd: Another descriptor to watch, or -1.
            events: The `select.POLL*` bits to wait for on `fd`.

        Returns:
            True if `fd` is ready. False after `timeout`, or earlier if a session has ended, `take_log` has a
            message, or the transport is stopped and has no session.
        """
    def take_log(self) -> list[tuple[int, str]]:
        """Remove and return the queued log messages, each with its `logging` level."""
    def counters(self) -> list[tuple[str, int]]: ...
    def last_error(self) -> _Error | None: ...
    def fileno(self) -> int:
        """Return the eventfd that signals completions for `poll`, or -1 after `shut_down` or a fork."""
    def closed(self) -> bool:
        """Return True after `stop` or `close_after_fork`."""
    def connected(self) -> bool:
        """Return True if the transport is not closed and has a session whose gateway responds."""
    def has_session(self) -> bool: ...
    def stop(self) -> None:
        """Fail pending and later calls. The session closes once no frame is in flight, or after a second."""
    def shut_down(self) -> None:
        """Close the session and unpin all buffers. I/O thread only, at its exit. Blocks briefly."""
    def close_after_fork(self) -> None:
        """Close a forked child's copy without disturbing the parent's session."""
