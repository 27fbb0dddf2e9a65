"""etcd watch that announces changes under key prefixes.

The watch is only a hint, and neither reconnects nor checks the member's health. The caller polls through the
same connection, and replaces a watch that has failed or fallen behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from akv.etcd import etcd_pb2 as pb
from controlplane.base.tasks import cancel_and_wait
from controlplane.etcd.endpoints import HAS_LEADER, CallFailed, Endpoint, await_rpc
from controlplane.etcd.kv import prefix_end


class Watch:
    """One watch stream on one etcd member. The stream starts on construction and must be closed.

    Args:
        endpoint: The member to watch.
        prefixes: Key prefixes to watch.
        revision: Only later changes are announced.
        on_change: Called after each batch of changes.

    Attributes:
        revision: The revision of the newest change so far, initially the `revision` argument.
    """

    def __init__(
        self, endpoint: Endpoint, prefixes: Sequence[bytes], revision: int, on_change: Callable[[], None]
    ) -> None:
        self.endpoint = endpoint
        self.revision = revision
        self._on_change = on_change
        self._task = asyncio.create_task(self._run(prefixes), name="etcd-watch")

    @property
    def error(self) -> str | None:
        """The reason that the stream ended, or None while it runs."""
        return self._task.result() if self._task.done() else None

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self, prefixes: Sequence[bytes]) -> str:
        if self.endpoint.closed:
            return "endpoint was removed"
        requests = [
            pb.WatchRequest(
                create_request=pb.WatchCreateRequest(
                    key=prefix, range_end=prefix_end(prefix), start_revision=self.revision + 1
                )
            )
            for prefix in prefixes
        ]
        # The request stream closes after these requests, but etcd keeps sending events.
        call = self.endpoint.watch.Watch(iter(requests), metadata=HAS_LEADER)
        try:
            while isinstance(response := await await_rpc(call.read()), pb.WatchResponse):
                if response.compact_revision:
                    return f"history before revision {response.compact_revision} was compacted"
                if response.canceled:
                    return f"cancelled by etcd: {response.cancel_reason or 'no reason given'}"
                if response.events:
                    self.revision = max(self.revision, response.events[-1].kv.mod_revision)
                    self._on_change()
        except CallFailed as failed:
            return failed.text
        finally:
            call.cancel()
        return "stream ended"
