"""The state of a call and its frames, and the calls that move no values."""

from __future__ import annotations

import json
import struct
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Generic, TypeVar

from akv_client._memory.arena import Arena
from akv_client._memory.buffers import PinnedValues, Span
from akv_client._memory.quarantine import Quarantine
from akv_client._protocol import wire
from akv_client._protocol.handshake import Limits
from akv_client._transport.diagnostics import Diagnostics
from akv_client.errors import ClientError, ProtocolError
from akv_client.values import Key, Status

_T = TypeVar("_T")

# The gateway's deadline precedes the caller's by this margin, so that a partial result arrives in time.
_REPLY_MARGIN_FRACTION = 0.2
_MAX_REPLY_MARGIN = 0.5


@dataclass(eq=False, slots=True)
class Frame:
    """One wire request, covering the keys `start` to `stop` of an operation."""

    operation: Operation[Any]
    start: int
    stop: int
    body: bytes
    prefix_count: int = 0
    lengths: Sequence[int] = ()
    direct: PinnedValues | None = None  # Set if the gateway accesses the caller's own memory.
    staging: Span | None = None  # Set if the values pass through the arena.
    inline_values: memoryview | None = None
    late: Sequence[int] = ()  # Key indices whose buffers the gateway keeps until RELEASED.


@dataclass(slots=True)
class SessionContext:
    """The part of a session that operations use to build frames and decode replies."""

    limits: Limits
    arena: Arena | None
    quarantine: Quarantine
    diagnostics: Diagnostics
    in_flight: dict[int, Frame] = field(default_factory=dict)
    windows: list[tuple[int, int, int, int]] = field(default_factory=list)  # See `encode_entries`.
    # Increments for the next REPORT frame.
    hits_discarded: int = 0
    puts_too_large: int = 0


class Operation(ABC, Generic[_T]):
    """One call. `result` starts as all failures and is filled in as replies arrive.

    `timeout` is in seconds.
    """

    opcode: ClassVar[int]
    is_lookup: ClassVar[bool] = False
    request_status = 0
    prefix = b""  # Keys that follow the entries of each frame.
    result: _T

    def __init__(self, keys: Iterable[Key], timeout: float) -> None:
        self.keys = wire.encode_keys(keys)
        self.count = len(self.keys) // wire.KEY_BYTES
        self.deadline = time.monotonic() + timeout
        self.gateway_deadline = self.deadline - min(timeout * _REPLY_MARGIN_FRACTION, _MAX_REPLY_MARGIN)
        self.cursor = 0  # The first key that has not been sent.
        self.request_ids: set[int] = set()  # Frames that await a reply.
        self.direct_frames = 0  # Frames through which the gateway may access the caller's memory.
        self.error: ClientError | None = None
        self.done = self.released = False
        # Runs when the result is ready, and again if buffers are released later. It must call `publish`.
        self.listener: Callable[[], None] | None = None
        self.latch = threading.Lock()  # Held until done. Several times cheaper than an Event.
        self.latch.acquire()

    def next_frame(self, context: SessionContext, max_keys: int) -> Frame | None:
        """Build a frame and advance `cursor`. Returns None if nothing can be sent now."""
        start, self.cursor = self.cursor, min(self.cursor + max_keys, self.count)
        body = self.key_range(start, self.cursor) + self.prefix
        return Frame(self, start, self.cursor, body, len(self.prefix) // wire.KEY_BYTES)

    @abstractmethod
    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        """Validate a reply and, unless the operation is done, add it to `result`."""

    def key_range(self, start: int, stop: int) -> bytes:
        return self.keys[start * wire.KEY_BYTES : stop * wire.KEY_BYTES]

    def finish(self, error: ClientError | None = None) -> None:
        if not self.done:
            self.error = error or self.error
            self.keys = self.prefix = b""
            self._notify()
            self.latch.release()

    def release_direct_frame(self) -> None:
        self.direct_frames -= 1
        if self.done and not self.direct_frames:
            self._notify()

    def publish(self) -> None:
        """Make the completion visible to other threads."""
        self.released = not self.direct_frames
        self.done = True

    def _notify(self) -> None:
        (self.listener or self.publish)()
        if self.released:
            self.listener = None


def _decode_exists(frame: Frame, body: memoryview) -> tuple[int, int]:
    """Return the prefix length and the bitmap."""
    count = frame.stop - frame.start
    wire.check_length(body, 8 + (count + 7) // 8)
    prefix, bitmap = int.from_bytes(body[:4], "little"), int.from_bytes(body[8:], "little")
    if prefix > count or bitmap >> count:
        raise ProtocolError(f"EXISTS reply covers more than the {count} keys requested")
    return prefix, bitmap


class MatchPrefix(Operation[int]):
    opcode = wire.EXISTS
    request_status = wire.PREFIX_ONLY
    is_lookup = True
    result = 0

    def next_frame(self, context: SessionContext, max_keys: int) -> Frame | None:
        if self.request_ids:
            return None
        if self.result < self.cursor:  # The previous frame found a gap.
            self.cursor = self.count
            return None
        return super().next_frame(context, max_keys)

    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        prefix, _ = _decode_exists(frame, body)
        if not self.done:
            self.result += prefix


class Exists(Operation[list[bool]]):
    opcode = wire.EXISTS
    is_lookup = True

    def __init__(self, keys: Iterable[Key], timeout: float, anchor: Key | None = None) -> None:
        super().__init__(keys, timeout)
        if anchor is not None:
            self.prefix, self.request_status = wire.encode_keys([anchor]), wire.ANCHORED
        self.result = [False] * self.count

    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        _, bitmap = _decode_exists(frame, body)
        if not self.done:
            bits = f"{bitmap:0{frame.stop - frame.start}b}"
            self.result[frame.start : frame.stop] = [bit == "1" for bit in reversed(bits)]


class Delete(Operation[list[bool]]):
    opcode = wire.DELETE

    def __init__(self, keys: Iterable[Key], timeout: float) -> None:
        super().__init__(keys, timeout)
        self.result = [False] * self.count

    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        wire.check_length(body, 4 * (frame.stop - frame.start))
        if not self.done:
            self.result[frame.start : frame.stop] = [
                code == Status.OK for (code,) in struct.iter_unpack("<I", body)
            ]


class Anchor(Operation[bool]):
    opcode = wire.ANCHOR

    def __init__(self, hashes: Sequence[Key], timeout: float) -> None:
        super().__init__(hashes[-1:], timeout)
        self.prefix = wire.encode_keys(hashes[-wire.MAX_PREFIX_KEYS - 1 : -1])
        self.result = not hashes

    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        wire.check_length(body, 4)
        if not self.done:
            self.result = int.from_bytes(body, "little") == Status.OK


class ClearNamespace(Operation[bool]):
    opcode = wire.CLEAR
    result = False
    confirmed = False  # Unlike `result`, this is also set by a reply after the deadline.

    def __init__(self, timeout: float) -> None:
        super().__init__((), timeout)

    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        wire.check_length(body, 0)
        self.confirmed = True
        self.result = not self.done


class Stats(Operation[dict[str, int]]):
    opcode = wire.STATS
    is_lookup = True

    def __init__(self, timeout: float) -> None:
        super().__init__((), timeout)
        self.count = 1  # One frame to send, although there are no keys.
        self.result = {}

    def next_frame(self, context: SessionContext, max_keys: int) -> Frame:
        self.cursor = self.count
        return Frame(self, 0, 0, b"")

    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        try:
            counters = json.loads(bytes(body))
        except (ValueError, RecursionError):
            counters = None
        if not isinstance(counters, dict) or not all(type(value) is int for value in counters.values()):
            raise ProtocolError("STATS reply is not a JSON object of integers")
        if not self.done:
            self.result = counters
