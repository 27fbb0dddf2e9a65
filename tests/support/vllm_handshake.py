"""A neighbour for `AkvConnector` in a `MultiConnector`. Imported by vLLM, in the engine's environment."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    SupportsHMA,
)


@dataclass
class Greeting(KVConnectorHandshakeMetadata):
    text: str = "handshake of the other connector"


class HandshakeConnector(KVConnectorBase_V1, SupportsHMA):
    """A connector that akv does not know. It does the worker handshake, but no transfers."""

    def get_handshake_metadata(self) -> Greeting:
        return Greeting()

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[Any, Greeting]) -> None:
        print(*(greeting.text for greeting in metadata.values()), flush=True)

    def get_num_new_matched_tokens(self, *_: Any) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, *_: Any) -> Any:
        return KVConnectorMetadata()

    def request_finished_all_groups(self, *_: Any) -> tuple[bool, None]:
        return False, None

    def _ignore(self, *_args: Any, **_kwargs: Any) -> None:
        pass

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = _ignore
