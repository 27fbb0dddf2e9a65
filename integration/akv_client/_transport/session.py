"""An established connection: flow control, deadlines, region registration and buffer ownership."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Iterable
from typing import Any

from akv_client._memory.arena import Arena
from akv_client._memory.quarantine import Quarantine
from akv_client._memory.regions import SharedFile
from akv_client._protocol import wire
from akv_client._protocol.handshake import FEATURE_PIDFD, FEATURE_REGIONS, Limits
from akv_client._transport.connection import Connection
from akv_client._transport.diagnostics import Diagnostics
from akv_client._transport.operations import ClearNamespace, Frame, Operation, SessionContext
from akv_client._transport.transfers import PIPELINE_DEPTH
from akv_client.errors import ClientError, DeadlineExceededError, ProtocolError


class Session:
    """Runs operations over one connection.

    Attributes:
        operations: The operations that are not done.
        overdue_since: Time at which a reply missed its deadline, or infinity if data has arrived since.
        next_deadline: No operation expires before this time.
        pidfd: Becomes readable when the gateway exits. It outlives `close`; the session's owner closes it.
    """

    def __init__(
        self, connection: Connection, limits: Limits, quarantine: Quarantine, diagnostics: Diagnostics
    ) -> None:
        fds, has_pidfd = connection.received_fds, bool(limits.features & FEATURE_PIDFD)
        if len(fds) != bool(limits.arena_bytes) + has_pidfd:
            raise ProtocolError(
                f"HELLO reply grants features {limits.features:#x} but has {len(fds)} descriptors"
            )
        arena = Arena(fds[0], limits.arena_bytes) if limits.arena_bytes else None
        self.pidfd = fds.pop() if has_pidfd else None
        connection.finish_handshake(limits.max_frame)
        self.context = SessionContext(limits, arena, quarantine, diagnostics)
        self.operations: set[Operation[Any]] = set()
        self.overdue_since = self.next_deadline = math.inf
        self._connection = connection
        self._request_ids = itertools.count(1)
        # Insertion-ordered sets of the operations that have keys left to send.
        self._unsent_lookups: dict[Operation[Any], None] = {}
        self._unsent_transfers: dict[Operation[Any], None] = {}
        self._entries_in_flight = 0
        self._awaiting_release: dict[int, Frame] = {}
        self._wanted_regions: list[SharedFile] = []
        self._region_ids: dict[SharedFile, int | None] = {}  # None if registration was refused.
        self._registering: tuple[int, SharedFile] | None = None

    def direct_frames(self) -> list[Frame]:
        """Return the frames through which the gateway may still access the caller's memory."""
        frames = (*self.context.in_flight.values(), *self._awaiting_release.values())
        return [frame for frame in frames if frame.direct]

    def start(self, operation: Operation[Any]) -> None:
        self.operations.add(operation)
        (self._unsent_lookups if operation.is_lookup else self._unsent_transfers)[operation] = None
        self.next_deadline = min(self.next_deadline, operation.deadline)

    def clear_namespace(self, clear: ClearNamespace) -> None:
        """Send CLEAR ahead of every later request, regardless of flow control."""
        # Blocks that were computed before the clear must not be stored after it.
        for operation in list(self._unsent_transfers):
            self.finish(operation)
        self.operations.add(clear)
        self.next_deadline = min(self.next_deadline, clear.deadline)
        self._send_frame(Frame(clear, 0, 0, b""))

    def finish(self, operation: Operation[Any], error: ClientError | None = None) -> None:
        """Complete an operation with the results it has, and cancel its outstanding frames."""
        for request_id in operation.request_ids:
            frame = self.context.in_flight[request_id]
            self._quarantine(frame, range(frame.start, frame.stop))
            self._connection.queue(wire.encode_frame(wire.CANCEL, request_id))
        self.operations.discard(operation)
        (self._unsent_lookups if operation.is_lookup else self._unsent_transfers).pop(operation, None)
        if time.monotonic() >= operation.gateway_deadline:
            self.context.diagnostics.counters["deadlines"] += 1
        operation.finish(error)

    def expire(self, now: float) -> None:
        """Finish the operations whose deadline has passed."""
        for operation in [operation for operation in self.operations if operation.deadline <= now]:
            error = None
            if (
                operation.request_ids
                or self._registering
                or self.overdue_since <= now
                or self._all_cancelled()
            ):
                self.overdue_since = min(self.overdue_since, now)
                error = DeadlineExceededError("gateway did not reply before the timeout")
                self.context.diagnostics.record_error(error)
            self.finish(operation, error)
        self.next_deadline = min((operation.deadline for operation in self.operations), default=math.inf)

    def send(self) -> bool:
        """Send at most one frame per operation. Returns True if another call may send more."""
        self._queue_report()
        self._connection.flush()
        if self._registering or self.overdue_since < math.inf:
            return False
        credits, entries = self.context.limits.credits, self.context.limits.max_entries
        more = False
        if self._unsent_lookups:
            more = self._send_from(self._unsent_lookups, credits, entries)
        if self._unsent_transfers:
            # The reserve keeps lookups working while transfers wait for a slow card.
            more |= self._send_from(self._unsent_transfers, credits - credits // 4, entries - entries // 4)
        return more or self.context.puts_too_large > 0

    def receive(self, reply: wire.Reply) -> None:
        request_id = reply.request_id
        if frame := self.context.in_flight.get(request_id):
            self._complete_frame(frame, reply)
        elif reply.opcode == wire.RELEASED and request_id in self._awaiting_release:
            self.release(self._awaiting_release.pop(request_id))
        elif self._registering and request_id == self._registering[0]:
            self._complete_registration(self._registering[1], reply)
        elif reply.opcode == wire.ERROR:
            raise ConnectionAbortedError(f"session closed by the gateway: {reply.message}")
        else:
            raise ProtocolError(f"reply {reply.opcode:#x} has unknown request id {request_id}")

    def release(self, frame: Frame) -> None:
        """Take back the memory of a frame that the gateway can no longer access."""
        if frame.direct:
            frame.direct = None
            self.context.quarantine.release(frame)
            frame.operation.release_direct_frame()
        elif frame.staging and self.context.arena:
            self.context.arena.free(frame.staging)

    def set_regions(self, files: list[SharedFile]) -> None:
        """Register each of `files` that this session has not tried yet."""
        self._wanted_regions = files
        for file in files:
            # One at a time, because the gateway limits the descriptors that it buffers.
            if file not in self._region_ids and not self._registering:
                self._register(file)
        self.context.windows = [
            (file.address, file.address + file.size, file.padding, region)
            for file, region in self._region_ids.items()
            if region
        ]

    def close(self, error: ClientError) -> None:
        """Fail all operations. The memory of `direct_frames` stays quarantined."""
        for operation in list(self.operations):
            self.context.diagnostics.counters["unavailable"] += 1
            self.finish(operation, error)
        if self.context.arena:
            self.context.arena.close()

    def _all_cancelled(self) -> bool:
        """Return True if frames are outstanding and all were cancelled, so their replies are due."""
        frames = self.context.in_flight.values()
        return bool(frames) and all(frame.operation.done for frame in frames)

    def _queue_report(self) -> None:
        context = self.context
        if context.hits_discarded or context.puts_too_large:
            body = wire.REPORT_BODY.pack(context.hits_discarded, context.puts_too_large)
            self._connection.queue(wire.encode_frame(wire.REPORT, 0, body))
            context.diagnostics.counters["hits_discarded"] += context.hits_discarded
            context.hits_discarded = context.puts_too_large = 0

    def _send_from(self, unsent: dict[Operation[Any], None], credits: int, entries: int) -> bool:
        context, progress = self.context, False
        for operation in list(unsent):
            max_keys = min(context.limits.max_batch, entries - self._entries_in_flight)
            if self._connection.outbox or len(context.in_flight) >= credits or max_keys <= 0:
                break
            if time.monotonic() >= operation.gateway_deadline:
                operation.cursor = operation.count
            elif len(operation.request_ids) < PIPELINE_DEPTH and (
                frame := operation.next_frame(context, max_keys)
            ):
                self._send_frame(frame)
                progress = True
            if operation.cursor == operation.count:
                del unsent[operation]
                if not operation.request_ids:
                    self.finish(operation)
        return progress and bool(unsent)

    def _send_frame(self, frame: Frame) -> None:
        operation, count, request_id = frame.operation, frame.stop - frame.start, next(self._request_ids)
        self.context.in_flight[request_id] = frame
        self._entries_in_flight += count
        operation.request_ids.add(request_id)
        if frame.direct:
            operation.direct_frames += 1
        remaining_ms = (operation.gateway_deadline - time.monotonic()) * 1000
        values, frame.inline_values = frame.inline_values or b"", None
        self._connection.queue(
            wire.encode_frame(
                operation.opcode,
                request_id,
                frame.body,
                count,
                status=operation.request_status,
                timeout_ms=math.ceil(min(max(remaining_ms, 1), wire.MAX_TIMEOUT_MS)) if count else 0,
                prefix_count=frame.prefix_count,
                inline_bytes=len(values),
            )
        )
        if values:
            self._connection.queue(values)
        self._connection.flush()

    def _complete_frame(self, frame: Frame, reply: wire.Reply) -> None:
        # Validate first: after a malformed reply the frame must still count as owned by the gateway.
        operation, count = frame.operation, frame.stop - frame.start
        if refusal := reply.refusal(operation.opcode):
            self.context.diagnostics.record_error(refusal)
            self.context.diagnostics.count_and_log_once("refused", 1, "Request failed: %s", str(refusal))
            if not operation.done:
                operation.error = refusal
        elif reply.entries != count:
            raise ProtocolError(f"reply has {reply.entries} entries instead of {count}")
        else:
            operation.decode(self.context, frame, reply.body)
        del self.context.in_flight[reply.request_id]
        self._entries_in_flight -= count
        operation.request_ids.remove(reply.request_id)
        if frame.late:
            self._awaiting_release[reply.request_id] = frame
            self._quarantine(frame, frame.late)
        else:
            self.release(frame)
        if operation.cursor == operation.count and not operation.request_ids and not operation.done:
            self.finish(operation)

    def _quarantine(self, frame: Frame, indices: Iterable[int]) -> None:
        if frame.direct:
            self.context.quarantine.hold(
                frame, [span for index in indices for span in frame.direct.spans(index)]
            )

    def _register(self, file: SharedFile) -> None:
        if not self.context.limits.features & FEATURE_REGIONS:
            self._refuse_region(file, "regions need the Unix socket")
        elif self.pidfd is None:
            # Without it, buffers that are in flight when the gateway crashes could never be reused.
            self._refuse_region(file, "the gateway has no pidfd, which needs Linux 5.3")
        else:
            request_id = next(self._request_ids)
            self._registering = request_id, file
            body = wire.REGISTER_BODY.pack(file.aligned_offset, file.padding + file.size)
            self._connection.queue(wire.encode_frame(wire.REGISTER, request_id, body, 1), file.fd)

    def _complete_registration(self, file: SharedFile, reply: wire.Reply) -> None:
        if refusal := reply.refusal(wire.REGISTER):
            self.context.diagnostics.record_error(refusal)
            self._refuse_region(file, str(refusal))
        else:
            wire.check_length(reply.body, wire.REGION_ID.size)
            (region,) = wire.REGION_ID.unpack(reply.body)
            if region in (wire.ARENA_REGION, wire.INLINE_REGION, *self._region_ids.values()):
                raise ProtocolError(f"REGISTER returned region id {region}, which is reserved or in use")
            self._region_ids[file] = region
        self._registering = None
        self.set_regions(self._wanted_regions)

    def _refuse_region(self, file: SharedFile, reason: str) -> None:
        self._region_ids[file] = None
        self.context.diagnostics.count_and_log_once(
            "regions_refused", 1, "Region not registered, so its values will be copied: %s", reason
        )
