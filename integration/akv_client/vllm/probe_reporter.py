"""Reports the sources of a probe's tokens to `akv verify`. See `akv_client.identity.probe`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import vllm
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from akv_client.identity.keys import fingerprint_parts
from akv_client.identity.probe import EngineInfo, ProbeReport, ProbeSalt, TokenSources, WorkerInfo
from akv_client.restore.state import Restore
from akv_client.values import LoadMiss
from akv_client.vllm.paths.base import IOPath


class ProbeReporter:
    """Follows probes from their allocation to the end of their stores. For the scheduler's thread only."""

    def __init__(
        self, path: IOPath, config: VllmConfig, kv_config: KVCacheConfig, max_restore_tokens: int
    ) -> None:
        self._path = path
        self._sources: dict[str, TokenSources] = {}
        self._finished: dict[str, str] = {}  # Shared salts by request id.
        self._has_new_survey = False
        self._workers: list[WorkerInfo] = []
        parallel = config.parallel_config
        geometry = path.geometry
        full_groups = [group for group in geometry.groups if not geometry.is_trailing(group)]
        assert config.kv_transfer_config is not None
        self._engine = EngineInfo(
            version=vllm.__version__,
            dtype=str(config.model_config.dtype).removeprefix("torch."),
            fingerprint=fingerprint_parts({"namespace": path.store.options.namespace}),
            vocabulary=config.model_config.get_vocab_size(),
            block_tokens=geometry.alignment,
            max_tokens=min(config.model_config.max_model_len, max_restore_tokens),
            device_capacity=kv_config.num_blocks * geometry.alignment // max(1, len(full_groups)),
            loads=config.kv_transfer_config.is_kv_consumer,
            stores=config.kv_transfer_config.is_kv_producer,
            parallel_sizes={
                "tensor": parallel.tensor_parallel_size,
                "pipeline": parallel.pipeline_parallel_size,
                "data": parallel.data_parallel_size,
                "prefill_context": parallel.prefill_context_parallel_size,
                "decode_context": parallel.decode_context_parallel_size,
            },
        )

    def record_hit(
        self, state: RequestOffloadState, salt: ProbeSalt, external: Mapping[CacheHitSource, int]
    ) -> None:
        """Note an allocation of device blocks. vLLM makes a second one after a load, which adds nothing.

        Args:
            state: The probe's request.
            salt: The probe's salt.
            external: The tokens that the connector supplies, by source.
        """
        self._has_new_survey |= salt.is_survey
        sources = self._sources.setdefault(
            state.req.request_id, TokenSources(device=state.num_locally_computed_tokens)
        )
        if external and not state.req.num_preemptions:
            sources.host = external.get(CacheHitSource.HOST, 0)
            # vLLM names no source for the tokens before a sliding window.
            sources.cards = sum(external.values()) - sources.host

    def take_survey(self) -> bool:
        """Return True if a survey has been scheduled since the previous call."""
        has_new_survey = self._has_new_survey
        self._has_new_survey = False
        return has_new_survey

    def receive_survey(self, workers: Sequence[WorkerInfo]) -> None:
        """Keep the workers' answers for the survey's report."""
        self._workers = sorted(workers, key=lambda worker: worker.rank)

    def finish(
        self, state: RequestOffloadState, restore: Restore, salt: ProbeSalt, parts: Mapping[str, str]
    ) -> ProbeReport:
        """Return the report of a probe that has ended, given the parts of the engine's fingerprint."""
        request_id = state.req.request_id
        prompts = self._path.index.prompts  # A request stays in the index until its stores have ended.
        self._finished = {other: shared for other, shared in self._finished.items() if other in prompts}
        storing = salt.shared in self._finished.values()
        if state.max_offload_tokens != 0:
            self._finished[request_id] = salt.shared

        sources = self._sources.pop(request_id, TokenSources())
        if state.load_failed:
            sources = TokenSources(device=sources.device)
        was_cut_short = restore.miss_reason is LoadMiss.FAILED
        return ProbeReport(
            engine=replace(self._engine, fingerprint={**parts, **self._engine.fingerprint}),
            sources=sources,
            connected=self._path.store.available,
            load_failed=state.load_failed or was_cut_short,
            storing=storing,
            workers=self._workers if salt.is_survey else [],
        )
