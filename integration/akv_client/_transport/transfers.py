"""PUT and GET. Each frame takes one of three paths: direct (a region), staged (the arena) or inline."""

from __future__ import annotations

import logging
import operator
import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import TypeVar

from akv_client import _speedups
from akv_client._memory.buffers import PinnedValues, Span, address_of, scratch_buffer
from akv_client._protocol import wire
from akv_client._transport.operations import Frame, Operation, SessionContext
from akv_client.errors import ClientError, ProtocolError
from akv_client.values import GetResult, Key, Status, Value

_T = TypeVar("_T")

# A copied call is split into about this many frames, so that copying one overlaps with card I/O for others.
PIPELINE_DEPTH = 8
_MIN_FRAME_BYTES = 1 << 20
_MAX_FRAME_BYTES = 8 << 20

_INLINE_WINDOW = (0, 0xFFFFFFFF, 0, wire.INLINE_REGION)
_NO_VALUES = PinnedValues((), False)
_MISS = GetResult(Status.MISS, 0)
_PUT_STATUSES: dict[int, Status] = {
    Status.OK: Status.OK,
    Status.NOT_STORED: Status.NOT_STORED,
    Status.TOO_LARGE: Status.TOO_LARGE,
    wire.BAD_BUFFER: Status.NOT_STORED,
    wire.LATE: Status.NOT_STORED,
}


def _pack(address: int, lengths: Sequence[int]) -> list[int]:
    """Return the addresses of values laid out back to back from `address`."""
    return list(accumulate(lengths[:-1], initial=address))


def _headroom(staging: Span, lengths: Sequence[int]) -> int:
    """Return the bytes left free before each staged value."""
    return (staging[1] - sum(lengths)) // len(lengths)


def _stage(staging: Span, lengths: Sequence[int]) -> list[int]:
    """Return the addresses of values in the arena."""
    headroom = _headroom(staging, lengths)
    return _pack(staging[0] + headroom, [length + headroom for length in lengths])


def _staged_size(size: int, count: int, arena_size: int) -> int:
    """Add headroom if it fits. The gateway puts the envelope there, so that RDMA can use one buffer."""
    padded = size + count * wire.HEADROOM_BYTES
    return padded if padded <= arena_size else size


class Transfer(Operation[list[_T]]):
    """Splits a call into frames of consecutive values that take the same path."""

    def __init__(self, keys: Iterable[Key], values: PinnedValues, timeout: float) -> None:
        super().__init__(keys, timeout)
        if len(values.lengths) != self.count:
            raise ValueError(f"got {self.count} keys but {len(values.lengths)} buffers")
        if not all(values.lengths):
            raise ValueError(f"buffer {values.lengths.index(0)} is empty")
        self._values = values
        self._longest = max(values.lengths, default=0)
        self._total_bytes = sum(values.lengths)

    def finish(self, error: ClientError | None = None) -> None:
        self._values = _NO_VALUES  # Unpin first: the caller may resize or unmap its buffers once it wakes.
        super().finish(error)

    def next_frame(self, context: SessionContext, max_keys: int) -> Frame | None:
        if context.quarantine or self._longest > context.limits.max_value:
            lengths = self._skip_to_sendable(context, max_keys)
            if not lengths:
                return None
        else:
            lengths = self._values.lengths[self.cursor : self.cursor + max_keys]
        frame = self._direct_frame(context, lengths) or self._copied_frame(context, lengths)
        if frame is not None:
            self.cursor = frame.stop
        return frame

    def _skip_to_sendable(self, context: SessionContext, max_keys: int) -> list[int]:
        """Fail the unsendable values at the cursor and return the wire lengths of the run that follows."""
        while self.cursor < self.count and not self._is_sendable(context, self.cursor):
            self._reject(context, self.cursor)
            self.cursor += 1
        lengths = []
        for index in range(self.cursor, min(self.cursor + max_keys, self.count)):
            if not self._is_sendable(context, index):
                break
            lengths.append(min(self._values.lengths[index], context.limits.max_value))
        return lengths

    def _is_sendable(self, context: SessionContext, index: int) -> bool:
        return not context.quarantine.overlaps(self._values.spans(index))

    def _reject(self, context: SessionContext, index: int) -> None:
        context.diagnostics.count_and_log_once(
            "busy_values",
            1,
            "Skipping a buffer that an earlier request still holds; check is_busy() before reuse",
        )

    def _direct_frame(self, context: SessionContext, lengths: list[int]) -> Frame | None:
        start, stop = self.cursor, self.cursor + len(lengths)
        addresses = self._values.addresses[start:stop]
        body = _speedups.encode_entries(self.key_range(start, stop), addresses, lengths, context.windows)
        count = len(body) // wire.ENTRY_BYTES
        if not count:
            return None
        context.diagnostics.counters["direct_values"] += count
        return Frame(self, start, start + count, body, lengths=lengths[:count], direct=self._values)

    def _copied_frame(self, context: SessionContext, lengths: list[int]) -> Frame | None:
        lengths = lengths[: self._count_copied(context, lengths)]
        arena, count, size = context.arena, len(lengths), sum(lengths)
        staging, addresses, window = None, [0] * count, _INLINE_WINDOW
        record = context.diagnostics.count_and_log_once
        if arena is None:
            record(
                "inline_values", count, "Sending values through the socket: the session has no shared memory"
            )
        elif size > arena.size:
            record(
                "inline_values", count, "Sending a %d-byte value through the socket; raise arena_bytes", size
            )
        elif staging := arena.allocate(_staged_size(size, count, arena.size)):
            addresses = _stage(staging, lengths)
            flags = wire.ENTRY_HEADROOM if _headroom(staging, lengths) else 0
            window = (arena.address, arena.address + arena.size, 0, wire.ARENA_REGION | flags << 16)
            record(
                "staged_values",
                count,
                "Copying values that are not contiguous in a region",
                level=logging.INFO,
            )
        elif any(frame.staging for frame in context.in_flight.values()):
            return None  # A reply will free arena space.
        else:
            record("inline_values", count, "Sending values through the socket: a slow card holds the arena")
        start, stop = self.cursor, self.cursor + count
        body = _speedups.encode_entries(self.key_range(start, stop), addresses, lengths, [window])
        return Frame(self, start, stop, body, lengths=lengths, staging=staging)

    def _count_copied(self, context: SessionContext, lengths: list[int]) -> int:
        """Return the number of values, at least one, in the next staged or inline frame."""
        budget = max(self._total_bytes // PIPELINE_DEPTH, _MIN_FRAME_BYTES)
        budget = min(budget, _MAX_FRAME_BYTES, context.arena.size // 2 if context.arena else budget)
        budget = min(budget, context.limits.max_value) - lengths[0]
        windows = context.windows
        for count in range(1, len(lengths)):
            address, length = self._values.addresses[self.cursor + count], lengths[count]
            budget -= length
            if budget < 0 or (
                windows and any(start <= address <= end - length for start, end, _, _ in windows)
            ):
                return count
        return len(lengths)

    @staticmethod
    def _mark_late(frame: Frame, codes: Sequence[int]) -> None:
        frame.late = [index for index, code in enumerate(codes, frame.start) if code == wire.LATE]
        if frame.late and not (frame.direct or frame.staging):
            raise ProtocolError("an inline entry was reported as LATE")


class Put(Transfer[Status]):
    opcode = wire.PUT

    def __init__(
        self,
        keys: Iterable[Key],
        values: Iterable[Value],
        prefix: Iterable[Key],
        timeout: float,
        *,
        anchor: Key | None = None,
        trailing: bool = False,
    ) -> None:
        super().__init__(keys, PinnedValues(values, writable=False), timeout)
        self.prefix = wire.encode_keys(prefix)
        self._anchor = wire.encode_keys([] if anchor is None else [anchor])
        self.request_status = (wire.ANCHORED if self._anchor else 0) | (wire.TRAILING if trailing else 0)
        self.result = [Status.NOT_STORED] * self.count

    def next_frame(self, context: SessionContext, max_keys: int) -> Frame | None:
        frame = super().next_frame(context, max_keys)
        if frame is None:
            return None
        if frame.staging:
            self._values.gather(frame.start, _stage(frame.staging, frame.lengths))
        elif not frame.direct:
            # Sending from a copy lets the call return while the frame is only partly written.
            frame.inline_values = scratch_buffer(sum(frame.lengths))
            self._values.gather(frame.start, _pack(address_of(frame.inline_values), frame.lengths))
        prefix = self.prefix + self.key_range(0, frame.start) + self._anchor
        frame.prefix_count = min(len(prefix) // wire.KEY_BYTES, wire.MAX_PREFIX_KEYS)
        frame.body += prefix[-wire.MAX_PREFIX_KEYS * wire.KEY_BYTES :]
        return frame

    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        wire.check_length(body, 4 * len(frame.lengths))
        codes = struct.unpack(f"<{len(frame.lengths)}I", body)
        try:
            statuses = [_PUT_STATUSES[code] for code in codes]
        except KeyError as error:
            raise ProtocolError(f"invalid PUT status {error}") from None
        if any(codes):
            self._mark_late(frame, codes)
        if not self.done:
            self.result[frame.start : frame.stop] = statuses

    def _is_sendable(self, context: SessionContext, index: int) -> bool:
        return self._values.lengths[index] <= context.limits.max_value and super()._is_sendable(
            context, index
        )

    def _reject(self, context: SessionContext, index: int) -> None:
        length, limit = self._values.lengths[index], context.limits.max_value
        if length <= limit:
            super()._reject(context, index)
            return
        self.result[index] = Status.TOO_LARGE
        context.puts_too_large += 1
        context.diagnostics.count_and_log_once(
            "too_large_values",
            1,
            "Not storing a %d-byte value; raise the gateway's max_value_size (%d)",
            length,
            limit,
        )


@lru_cache(maxsize=256)
def _get_result(code: int, length: int) -> GetResult:
    if code in (Status.OK, Status.TOO_SMALL) and length:
        return GetResult(Status(code), length)
    if code in (Status.MISS, Status.TOO_LARGE, wire.BAD_BUFFER, wire.LATE):
        return _MISS
    raise ProtocolError(f"invalid GET status {code} with length {length}")


class Get(Transfer[GetResult]):
    opcode = wire.GET

    def __init__(self, keys: Iterable[Key], buffers: Iterable[Value], timeout: float) -> None:
        super().__init__(keys, PinnedValues(buffers, writable=True), timeout)
        self.result = [_MISS] * self.count

    def discard_hits(self) -> int:
        """Turn the hits into misses because the caller will not see them. Returns their number."""
        discarded, self.result = self.result, [_MISS] * self.count
        return sum(result.status is Status.OK for result in discarded)

    def decode(self, context: SessionContext, frame: Frame, body: memoryview) -> None:
        table_bytes = 8 * len(frame.lengths)
        wire.check_length(body[:table_bytes], table_bytes)
        fields = struct.unpack_from(f"<{2 * len(frame.lengths)}I", body)
        codes, sizes = fields[::2], fields[1::2]
        results = list(map(_get_result, codes, sizes))
        if any(codes):
            self._mark_late(frame, codes)
            sizes = tuple(0 if code else size for code, size in zip(codes, sizes, strict=True))
        if any(map(operator.gt, sizes, frame.lengths)):
            raise ProtocolError("GET reply has a value that is longer than its buffer")
        inline = not (frame.direct or frame.staging)
        wire.check_length(body, table_bytes + (sum(sizes) if inline else 0))
        if self.done:
            context.hits_discarded += codes.count(Status.OK)
            return
        if frame.staging:
            self._values.scatter(frame.start, zip(_stage(frame.staging, frame.lengths), sizes, strict=True))
        elif inline:
            sources = _pack(address_of(body) + table_bytes, sizes)
            self._values.scatter(frame.start, zip(sources, sizes, strict=True))
        self.result[frame.start : frame.stop] = results
