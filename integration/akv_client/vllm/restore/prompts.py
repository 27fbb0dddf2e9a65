"""Counts each prompt when vLLM does, and from vLLM's own figures, so that the two counts are equal."""

from __future__ import annotations

from vllm.v1.request import Request

from akv_client.client import Client
from akv_client.transfer.gateway import client_of
from akv_client.usage.meter import Meter, Prompt
from akv_client.vllm.restore.record import Record


class PromptCounter:
    """Follows requests from their first step to their first output. Use only on the scheduler's thread."""

    def __init__(self, client: Client, meter: Meter) -> None:
        self._client = client
        self._meter = meter
        self._uncounted: dict[Request, Prompt] = {}

    def start(self, record: Record, start: int) -> None:
        """Record that a request begins to compute at position `start`, after the loads of all connectors."""
        request = record.request
        search = record.search
        stats = None if request.num_preemptions else request.prefill_stats  # Only of the first prefill.
        loaded = stats.num_external_cached_tokens if stats else start - search.on_device
        restored = range(search.on_device, search.on_device + min(search.requested, loaded))
        client_of(self._client, record.tenant).count_restored_tokens(len(restored))
        self._meter.count_saving(restored, record.tenant)
        if stats:
            self._uncounted[request] = Prompt(
                tokens=stats.num_prompt_tokens,
                cached=stats.num_cached_tokens,
                restored=restored,
                memory_end=search.found.memory_hit(restored.start),
                own_end=search.found.own_hit,
                prefix=next(iter(search.hashes()), None),
                tenant=record.tenant,
            )

    def end_step(self) -> None:
        """Count the requests that have had their first output. vLLM omits those that were aborted earlier."""
        for request, prompt in list(self._uncounted.items()):
            has_output = request.prefill_stats is None  # vLLM takes the statistics for the first output.
            if has_output:
                self._meter.count_prompt(prompt)
            if has_output or request.is_finished():
                del self._uncounted[request]
        self._meter.flush()

    def finish(self, request: Request) -> None:
        """Count a request that ends with its first output, after which a script may run no further step."""
        if request in self._uncounted and request.num_output_tokens:
            self._meter.count_prompt(self._uncounted.pop(request))
            self._meter.flush()
