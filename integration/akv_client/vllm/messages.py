"""Messages that vLLM carries between the connector's scheduler half and its workers."""

from __future__ import annotations

from dataclasses import dataclass, field

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

from akv_client.connector.keys import Shard


@dataclass
class WorkerLayout(KVConnectorHandshakeMetadata):
    """A worker's shard and the fingerprint of its memory layout, sent once at startup."""

    shard: Shard
    fingerprint: bytes


@dataclass
class Transfer:
    """Consecutive blocks of one request.

    Attributes:
        hashes: Block hashes in prompt order. For a store they start at the prompt's first block.
        block_ids: vLLM's blocks for the last `len(block_ids)` hashes.
    """

    hashes: list[bytes]
    block_ids: list[int]


@dataclass
class StepTransfers(KVConnectorMetadata):
    """Transfers that start in this step: loads by request id, stores by store id."""

    loads: dict[str, Transfer] = field(default_factory=dict)
    stores: dict[int, Transfer] = field(default_factory=dict)


@dataclass
class FinishedStores(KVConnectorWorkerMetadata):
    """Stores whose source blocks are no longer needed. An id appears once per worker."""

    store_ids: list[int]

    def aggregate(self, other: FinishedStores) -> FinishedStores:
        return FinishedStores(self.store_ids + other.store_ids)
