"""The order in which vLLM's model runner queues device work and calls the connector.

This is the only module that reimplements vLLM's logic. At each vLLM release, compare it with `execute_model`
and `sample_tokens` in `v1/worker/gpu/model_runner.py`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass

import torch
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.utils import get_transferred_mrope_position_delta
from vllm.forward_context import set_forward_context
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.cpu import kv_connector as cpu_hooks
from vllm.v1.worker.gpu import kv_connector as gpu_hooks

from bench.vllm.emulated.device import Device, Operation
from bench.vllm.emulated.kv_cache import KvCache
from bench.vllm.emulated.sequence import Query, RunningSequence
from bench.vllm.emulated.weights import Weights


@dataclass
class PendingOutput:
    """A step's output, which reaches the scheduler once the device has finished `forward`."""

    output: ModelRunnerOutput
    forward: Operation
    add_transfer_results: Callable[[ModelRunnerOutput], None] | None = None

    def get(self) -> ModelRunnerOutput:
        self.forward.wait()
        if self.add_transfer_results:
            self.add_transfer_results(self.output)
        return self.output


class ModelRunner:
    """One rank's model runner.

    Attributes:
        unchecked: Requests that may read KV of other weights, because they overlap an update.
    """

    def __init__(
        self, config: VllmConfig, kv_config: KVCacheConfig, weights: Weights, device: Device
    ) -> None:
        self.unchecked: set[str] = set()
        self.cache = KvCache(config, kv_config, device.stats)
        self._config = config
        self._weights = weights
        self._device = device
        self._sequences: dict[str, RunningSequence] = {}
        self._hooks: cpu_hooks.KVConnector | gpu_hooks.KVConnector
        if device.gpu.late_flush:
            # The CPU runner's hooks report preemptions only in `pre_forward`, and never poll the connector.
            self._hooks = cpu_hooks.get_kv_connector(config, self.cache.tensors)
            self._gpu_hooks = gpu_hooks.NO_OP_KV_CONNECTOR
        else:
            stream = torch.Stream(device="cpu")
            self._gpu_hooks = gpu_hooks.get_kv_connector(config, kv_config, self.cache.tensors, stream)
            self._hooks = self._gpu_hooks

    def execute(self, step: SchedulerOutput) -> PendingOutput:
        """Queue a step on the device, without waiting for it."""
        self._gpu_hooks.handle_preemptions(step)
        self._update_sequences(step)
        self._device.launch(lambda: self.cache.prepare_blocks(step))
        if not step.total_num_scheduled_tokens:
            return PendingOutput(copy.copy(self._hooks.no_forward(step)), Operation())

        scheduled = step.num_scheduled_tokens
        self._weights.activate(self._sequences[request_id].adapter for request_id in scheduled)
        batch = [self._next_query(request_id, tokens) for request_id, tokens in scheduled.items()]
        self._device.launch(lambda: self.cache.move_states(batch))
        with set_forward_context(None, self._config):
            self._hooks.pre_forward(step)
            seconds = self._device.gpu.step_seconds(step.total_num_scheduled_tokens)
            self._device.launch(lambda: self.cache.forward(step, batch), seconds)
        self._hooks.finish_forward()

        sampled = [self._sequences[query.request_id].sample(query) for query in batch]
        output = ModelRunnerOutput(req_ids=list(scheduled), sampled_token_ids=sampled)
        pending = PendingOutput(output, self._device.compute, self._gpu_hooks.transfer_results_taker())
        output.kv_connector_output = self._hooks.post_forward(step.finished_req_ids)
        return pending

    def poll_transfers(self) -> None:
        if self._gpu_hooks.next_poll_time() is not None:
            self._gpu_hooks.poll()

    def _next_query(self, request_id: str, tokens: int) -> Query:
        sequence = self._sequences[request_id]
        weights = self._weights.version(sequence.adapter)
        return sequence.next_query(tokens, weights, is_checked=request_id not in self.unchecked)

    def _update_sequences(self, step: SchedulerOutput) -> None:
        for request_id in (*step.finished_req_ids, *(step.preempted_req_ids or ())):
            self._sequences.pop(request_id, None)
        for request in step.scheduled_new_reqs:
            shift = get_transferred_mrope_position_delta(self._config, request.sampling_params)
            self._sequences[request.req_id] = RunningSequence(request, is_shifted=bool(shift))
        running = step.scheduled_cached_reqs
        for row, request_id in enumerate(running.req_ids):
            sequence = self._sequences[request_id]
            sequence.computed = running.num_computed_tokens[row]
            if blocks := running.new_block_ids[row]:
                sequence.add_blocks(blocks)
