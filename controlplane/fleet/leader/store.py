"""The fleet's records in etcd, with a write-through cache.

Only the leader writes under `/akv/fleet/`, so the leader reads the records once and then relies on its cache.
Every write is fenced by the leader's lease.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, TypeVar

from pydantic import Field, FiniteFloat

from akv.etcd import etcd_pb2 as pb
from controlplane.base.backoff import Attempts
from controlplane.etcd import kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.codec import Codec, RecordError
from controlplane.etcd.election import Leadership, LeadershipLost
from controlplane.etcd.errors import StoreUnavailable
from controlplane.etcd.snapshot import read_snapshot
from controlplane.etcd.writes import try_txn
from controlplane.fleet.catalogue import (
    Assignment,
    CatalogueError,
    Identifier,
    ModelSpec,
    NodeRecord,
    check_model,
    check_profile,
)
from controlplane.model.cards import CardRecord

# etcd allows 128 operations and 1.5 MiB per transaction. Batches stay below both limits, because fencing adds
# comparisons to each transaction.
_BATCH_KEYS = 100
_BATCH_BYTES = 1 << 20
# Records per read. Even with records of the maximum size, a response stays below the etcd client's limit.
_PAGE_KEYS = 64
_ATTEMPTS = 4
_READ_SECONDS = 5.0

# Maps each etcd key to its new value, or to None if the key is to be deleted.
Changes = Mapping[bytes, bytes | None]

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class DesiredEngine:
    """An engine to install on every node. An empty variant lets each node choose."""

    engine: Identifier
    version: str
    variant: str = ""


@dataclass(frozen=True, slots=True)
class _Engines:
    engines: tuple[DesiredEngine, ...]


@dataclass(frozen=True, slots=True)
class _NodeExclusions:
    replica_id: str
    nodes: dict[Identifier, FiniteFloat]


@dataclass(frozen=True, slots=True)
class LinkEndRecord:
    guid: str
    name: str
    port: Annotated[int, Field(ge=0, lt=2**32)]
    port_guid: str


@dataclass(frozen=True, slots=True)
class LinkRecord:
    """A degraded or lost link. The fields are those of FabricLink in agent.proto."""

    a: LinkEndRecord
    b: LinkEndRecord
    mode: str
    rate_gbps: FiniteFloat
    expected_gbps: FiniteFloat
    state: str


@dataclass(frozen=True, slots=True)
class FabricRecord:
    """The state that a scan cannot rebuild: a fabric's name, identifying GUIDs and faulty links."""

    name: str
    guids: tuple[str, ...]
    faults: tuple[LinkRecord, ...]


FABRIC_CODEC = Codec(FabricRecord)
MODEL_CODEC = Codec(ModelSpec)
ASSIGNMENT_CODEC = Codec(Assignment)
NODE_CODEC = Codec(NodeRecord, "node_id")
EXCLUSIONS_CODEC = Codec(_NodeExclusions)
ENGINES_CODEC = Codec(_Engines)


@dataclass(slots=True)
class FleetRecords:
    """The decoded contents of `/akv/fleet/`.

    Attributes:
        node_exclusions: Replica ID -> excluded node ID -> expiry in Unix seconds.
        problems: One message per corrupt record.
        unreadable_models: Models whose record is corrupt. Their replicas must not be evicted.
    """

    models: dict[str, ModelSpec] = field(default_factory=dict)
    assignments: dict[str, Assignment] = field(default_factory=dict)
    nodes: dict[str, NodeRecord] = field(default_factory=dict)
    node_exclusions: dict[str, dict[str, float]] = field(default_factory=dict)
    engines: tuple[DesiredEngine, ...] = ()
    fabrics: dict[str, FabricRecord] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    unreadable_models: set[str] = field(default_factory=set)


class FleetStore:
    """Fleet records for one leadership term. Call `load` before anything else.

    A write method updates `records` and returns only after etcd has committed the change. A method that takes
    many records may use several transactions, so a failure can leave only some of the records written.

    Args:
        client: The etcd client.
        fence: This process's leadership. A write commits only while that leadership is valid.

    Raises:
        LeadershipLost: From a write, if this process is no longer the leader.
        StoreError: From any `async` method, if etcd is unavailable.
    """

    def __init__(self, client: EtcdClient, fence: Leadership) -> None:
        self._client = client
        self._fence = fence
        self._revisions: dict[bytes, int] = {}
        self.records = FleetRecords()

    @property
    def term(self) -> int:
        """A number that increases with each leader."""
        return self._fence.term

    def check(self) -> None:
        """Check that this process is still the leader, without calling etcd.

        etcd rejects a former leader's writes, but some commands to agents are sent without a preceding write.
        This check keeps a former leader from sending these commands.

        Raises:
            LeadershipLost: The leader's lease has expired.
        """
        if self._fence.lease.lost:
            raise LeadershipLost("the leader's lease expired")

    async def load(self) -> None:
        """Read all records. Corrupt records are listed in `records.problems` and left in etcd."""
        loaded = FleetRecords()
        async for pair in self._read_all():
            self._revisions[pair.key] = pair.mod_revision
            try:
                _decode_into(loaded, pair)
            except (RecordError, CatalogueError) as error:
                loaded.problems.append(f"record {pair.key.decode('utf-8', 'replace')} is unreadable: {error}")
                kind, name = schema.parse_fleet_key(pair.key) or ("", "")
                if kind == "models":
                    loaded.unreadable_models.add(name)
        self.records = loaded

    async def _read_all(self) -> AsyncIterator[pb.KeyValue]:
        """Page through all records at a single revision."""
        begin, end, revision, more = schema.FLEET_PREFIX, kv.prefix_end(schema.FLEET_PREFIX), 0, True
        while more:
            response = await self._client.range(
                begin, end, limit=_PAGE_KEYS, revision=revision, seconds=_READ_SECONDS
            )
            for pair in response.kvs:
                yield pair
                begin = pair.key + b"\0"
            revision, more = revision or response.header.revision, response.more

    async def put_model(self, spec: ModelSpec) -> None:
        await self.commit({schema.fleet_model_key(spec.name): MODEL_CODEC.encode(spec)})
        self.records.models[spec.name] = spec
        self.records.unreadable_models.discard(spec.name)

    async def delete_model(self, name: str) -> None:
        await self.commit({schema.fleet_model_key(name): None})
        self.records.models.pop(name, None)

    async def put_engines(self, engines: tuple[DesiredEngine, ...]) -> None:
        await self.commit({schema.FLEET_ENGINES_KEY: ENGINES_CODEC.encode(_Engines(engines))})
        self.records.engines = engines

    async def put_nodes(self, nodes: Sequence[NodeRecord]) -> None:
        for batch in _batches(nodes):
            await self.commit({schema.fleet_node_key(n.node_id): NODE_CODEC.encode(n) for n in batch})
            self.records.nodes.update({node.node_id: node for node in batch})

    async def delete_node(self, node_id: str) -> None:
        await self.commit({schema.fleet_node_key(node_id): None})
        self.records.nodes.pop(node_id, None)

    async def put_assignments(self, assignments: Sequence[Assignment]) -> None:
        written = [(assignment, ASSIGNMENT_CODEC.encode(assignment)) for assignment in assignments]
        for batch in _batches(written, lambda record: len(record[1])):
            await self.commit({schema.fleet_assignment_key(a.replica_id): value for a, value in batch})
            self.records.assignments.update({assignment.replica_id: assignment for assignment, _ in batch})

    async def delete_assignments(self, replicas: Sequence[str]) -> None:
        for batch in _batches(replicas):
            await self.commit({schema.fleet_assignment_key(replica): None for replica in batch})
            for replica in batch:
                self.records.assignments.pop(replica, None)

    async def put_node_exclusions(self, node_exclusions: Mapping[str, Mapping[str, float]]) -> None:
        """Write each replica's excluded nodes with their Unix expiry time. An empty entry is deleted."""
        for batch in _batches(list(node_exclusions.items())):
            changes = {}
            for name, nodes in batch:
                value = EXCLUSIONS_CODEC.encode(_NodeExclusions(name, dict(nodes))) if nodes else None
                changes[schema.fleet_node_exclusions_key(name)] = value
            await self.commit(changes)
            for name, nodes in batch:
                self.records.node_exclusions.pop(name, None)
                if nodes:
                    self.records.node_exclusions[name] = dict(nodes)

    async def put_fabric(self, record: FabricRecord) -> None:
        """Write the record, unless it is unchanged."""
        if self.records.fabrics.get(record.name) != record:
            await self.commit({schema.fleet_fabric_key(record.name): FABRIC_CODEC.encode(record)})
            self.records.fabrics[record.name] = record

    async def delete_fabric(self, name: str) -> None:
        await self.commit({schema.fleet_fabric_key(name): None})
        self.records.fabrics.pop(name, None)

    async def read_cards(self) -> tuple[CardRecord, ...]:
        """Read the enabled hosts' card records, which are not cached because the hosts write them."""
        return (await read_snapshot(self._client, seconds=_READ_SECONDS)).enabled_cards

    async def commit(self, changes: Changes) -> None:
        """Apply up to 100 changes in one transaction, retrying if its outcome is unknown."""
        operations = [
            kv.delete(key) if value is None else kv.put(key, value) for key, value in changes.items()
        ]
        async for _ in Attempts(_ATTEMPTS):
            compare = [kv.unchanged(key, self._revisions.get(key, 0)) for key in changes]
            done = await try_txn(self._client, compare, operations, self._fence)
            if await self._reread(changes) or done:
                return
        raise StoreUnavailable("cannot write fleet records: every attempt conflicted or timed out")

    async def _reread(self, changes: Changes) -> bool:
        """Refresh the cached revisions of the keys, and return True if etcd has the values in `changes`.

        Writes compare these revisions, so a delayed earlier attempt cannot overwrite a newer value.
        """
        keys = list(changes)
        result = await self._client.txn([], [kv.get(key) for key in keys])
        matches = True
        for key, response in zip(keys, result.responses, strict=True):
            pair = next(iter(response.response_range.kvs), None)
            self._revisions[key] = pair.mod_revision if pair is not None else 0
            matches = matches and changes[key] == (pair.value if pair is not None else None)
        return matches


def _decode_into(loaded: FleetRecords, pair: pb.KeyValue) -> None:
    match schema.parse_fleet_key(pair.key):
        case "models", name:
            loaded.models[name] = check_model(MODEL_CODEC.decode(pair.value, name=name))
        case "assignments", replica:
            assignment = ASSIGNMENT_CODEC.decode(pair.value, replica_id=replica)
            check_profile(assignment.profile)
            loaded.assignments[replica] = assignment
        case "nodes", node:
            loaded.nodes[node] = NODE_CODEC.decode(pair.value, node_id=node)
        case "node_exclusions", replica:
            loaded.node_exclusions[replica] = EXCLUSIONS_CODEC.decode(pair.value, replica_id=replica).nodes
        case "fabrics", name:
            loaded.fabrics[name] = FABRIC_CODEC.decode(pair.value, name=name)
        case "engines", _:
            loaded.engines = ENGINES_CODEC.decode(pair.value).engines


def _batches(items: Iterable[T], size: Callable[[T], int] = lambda _: 0) -> Iterator[list[T]]:
    """Split items into batches that fit one transaction. `size` returns an item's size in bytes."""
    batch: list[T] = []
    remaining = _BATCH_BYTES
    for item in items:
        if batch and (len(batch) == _BATCH_KEYS or size(item) > remaining):
            yield batch
            batch, remaining = [], _BATCH_BYTES
        batch.append(item)
        remaining -= size(item)
    if batch:
        yield batch
