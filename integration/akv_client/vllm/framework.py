"""vLLM's offloading scheduler, with public names for the private ones that akv needs.

A new release of vLLM may rename any of them. No other module uses a private name of this class.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import TransferJobStatus
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler import OffloadingConnectorScheduler
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_offload.base import StoreTrigger

from akv_client.compat.hooks import wrap


class FrameworkScheduler(OffloadingConnectorScheduler):
    """Changes no behaviour until a subclass asks for it."""

    @property
    def requests(self) -> Mapping[str, RequestOffloadState]:
        """The requests by id, oldest first. A finished one stays until its copies have ended."""
        states: Mapping[str, RequestOffloadState] = self._req_status
        return states

    @property
    def jobs(self) -> Mapping[int, TransferJobStatus]:
        """The workers' unfinished loads and stores, by id."""
        jobs: Mapping[int, TransferJobStatus] = self._job_statuses
        return jobs

    @property
    def reused_blocks(self) -> set[int]:
        """The device blocks that this step may write. `build_connector_meta` adds to it, then replaces it."""
        blocks: set[int] = self._current_batch_write_candidate_block_ids
        return blocks

    def allow_overlapping_loads(self) -> None:
        """Keep a search from waiting for another request's load of any of the same chunks."""
        self._chunks_being_loaded = None

    def store_states_last(self) -> None:
        """Order a step's stores so that a recurrent state follows the blocks without which it is useless."""
        if StoreTrigger.ON_HANDOFF in self._store_handlers:
            self._store_handlers[StoreTrigger.ON_HANDOFF] = self._store_handlers.pop(StoreTrigger.ON_HANDOFF)

    def skip_empty_stores(self) -> None:
        """Keep vLLM from choosing stores for requests that have no new chunk within `max_offload_tokens`.

        That is almost every request of a decode step, and each takes vLLM about 15 µs.
        """
        handler = self._store_handlers[StoreTrigger.ON_COMPUTE]

        def has_new_chunk(state: RequestOffloadState) -> bool:
            limit = state.req.num_tokens if state.max_offload_tokens is None else state.max_offload_tokens
            for number, group in enumerate(self.config.kv_group_configs):
                if (handler.first_live_chunk_idx(state, number) or 0) < limit // group.tokens_per_chunk:
                    return True
            return False

        def build_jobs(build: Callable[..., None], output: SchedulerOutput, *arguments: object) -> None:
            scheduled = output.num_scheduled_tokens
            output = copy.copy(output)
            output.num_scheduled_tokens = {
                name: tokens for name, tokens in scheduled.items() if has_new_chunk(self.requests[name])
            }
            build(output, *arguments)

        wrap(handler, "build_store_jobs", build_jobs)

    def before_stores(self, output: SchedulerOutput) -> None:
        """Called in each step once `requests` have their new blocks, and before their stores are chosen."""

    def on_request_removed(self, request_id: str) -> None:
        """Called when a request has left `requests`."""

    @override
    def _update_req_states(self, scheduler_output: SchedulerOutput) -> None:
        super()._update_req_states(scheduler_output)
        self.before_stores(scheduler_output)

    @override
    def _remove_request(self, req_id: str) -> None:
        super()._remove_request(req_id)
        self.on_request_removed(req_id)
