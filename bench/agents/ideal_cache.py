"""An unlimited cache whose transfers take no time. It shows how much any cache could gain."""

from __future__ import annotations

from itertools import takewhile
from typing import ClassVar

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    SupportsHMA,
)
from vllm.v1.request import Request


def ideal_connector() -> dict[str, object]:
    """Return the `--kv-transfer-config` of an engine."""
    return {"kv_connector": IdealCache.__name__, "kv_connector_module_path": __name__, "kv_role": "kv_both"}


class IdealCache(KVConnectorBase_V1, SupportsHMA):
    """Reports the blocks of every completed request, of any engine, as computed. The workers do nothing."""

    _stored: ClassVar[set[bytes]] = set()

    @override
    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int, bool]:
        block_tokens = self._vllm_config.cache_config.block_size
        # vLLM must compute the last token.
        usable = request.block_hashes[: (request.num_tokens - 1) // block_tokens]
        hit_tokens = block_tokens * len(list(takewhile(self._stored.__contains__, usable)))
        return max(0, hit_tokens - num_computed_tokens), False

    @override
    def request_finished(self, request: Request, block_ids: object) -> tuple[bool, None]:
        self._stored.update(request.block_hashes)
        return False, None

    @override
    def request_finished_all_groups(self, request: Request, block_ids: object) -> tuple[bool, None]:
        return self.request_finished(request, block_ids)

    @override
    def build_connector_meta(self, scheduler_output: object) -> KVConnectorMetadata:
        return KVConnectorMetadata()

    def _do_nothing(self, *_args: object, **_kwargs: object) -> None:
        pass

    update_state_after_alloc = _do_nothing
    start_load_kv = _do_nothing
    wait_for_layer_load = _do_nothing
    save_kv_layer = _do_nothing
    wait_for_save = _do_nothing
