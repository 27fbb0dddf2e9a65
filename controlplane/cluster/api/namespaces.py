"""Lists, clears and prunes namespaces (docs/internals/architecture.md#clears)."""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import islice

from akv.v1 import cache_pb2 as pb
from controlplane.base.backoff import Attempts
from controlplane.base.logging import LogRateLimiter, get_logger
from controlplane.base.request_errors import InvalidRequest, RequestError, ResourceExhausted, Unavailable
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.events import EventSink
from controlplane.cluster.membership.local import LocalMember
from controlplane.etcd import cache_records
from controlplane.etcd.election import ElectionState
from controlplane.etcd.errors import StoreError
from controlplane.health.name_check import check_name_on_cards
from controlplane.health.namespace_usage import NamespaceUsage, NamespaceUsageReader
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.generations import (
    MAX_ADMIN_TENANT_RECORDS,
    MAX_NAMES_PER_WRITE,
    MAX_RECORDS_PER_CERTIFICATE,
    NamespaceRecord,
    generations_to_keep,
    next_generation,
    with_kept_tenants,
)
from controlplane.model.namespace_names import check_namespace_name, is_tenant, name_text, of_kind, split_name
from controlplane.model.namespaces import REPORT_WARMUP_SECONDS

_PRUNE_ATTEMPTS = 8
# For how long after a refusal a repeated prune accepts the loss of unreported tenants.
_REPEAT_SECONDS = 600
_is_nonce = re.compile("[0-9a-f]{32}").fullmatch

log = get_logger("namespaces")


class NamespaceAdmin:
    """Changes the generations in etcd. Methods raise RequestError or StoreError on failure."""

    def __init__(
        self,
        local: LocalMember,
        connection: EtcdConnection,
        events: EventSink,
        reports: GatewayReports,
        cards: NamespaceUsageReader,
    ) -> None:
        self._local = local
        self._connection = connection
        self._events = events
        self._reports = reports
        self._cards = cards
        self._limiter = LogRateLimiter(burst=10)
        self._verified_term = 0
        self._prune_refused_at = -math.inf

    async def list_all(self) -> pb.ListNamespacesResponse:
        """Return the namespaces and tenants that have blocks, a client, or a generation of their own."""
        snapshot, reports = await self._snapshot(), await self._reports.summary(with_tenants=True)
        table, records = snapshot.generations, {record.name: record for record in snapshot.namespaces}
        usage = await self._read_cards(snapshot)
        names = {*reports.namespaces, *reports.tenants, *table.namespaces, *usage.names}
        names |= {split_name(name)[0] for name in names}
        response = usage.describe(
            _message(records.get(name) or NamespaceRecord(name, table.of(name)), reports)
            for name in sorted(names)
        )
        response.gateways_unknown = not reports.complete
        return response

    async def clear(self, name: str) -> pb.ClearNamespaceResponse:
        """Clear a namespace or a tenant on behalf of an administrator.

        Raises:
            ResourceExhausted: The administrators have used up their quota of tenants' records.
        """
        name = _checked(name)
        snapshot = await self._snapshot()
        if is_tenant(name) and not _within_quota([name], snapshot, "", MAX_ADMIN_TENANT_RECORDS):
            raise ResourceExhausted(
                f"nothing was cleared, because {MAX_ADMIN_TENANT_RECORDS:,} tenants have a record of a "
                "clear; run clustercli namespace prune, and try again"
            )
        replaced = snapshot.generations.of(name)
        record = NamespaceRecord(name, cache_records.random_generation(replaced), time.time())
        reports = await self._reports.summary(with_tenants=is_tenant(name))
        await cache_records.write_clear(self._connection.request_client, record)
        self._events.record("namespace", name_text(name), "was cleared by an administrator")
        check = await self._check_name(name, snapshot, reports)
        return pb.ClearNamespaceResponse(namespace=_message(record, reports), name_check=check)

    async def _check_name(
        self, name: str, snapshot: ClusterSnapshot, reports: pb.ReportSummary
    ) -> pb.NameCheck:
        recorded = snapshot.generations.namespaces.keys()
        # The other generations come from a client's clear, or were in use during a prune.
        by_administrators = {record.name for record in snapshot.namespaces if not record.owner}
        served = {*reports.namespaces, *reports.tenants, *(recorded - by_administrators)}
        served |= {use.namespace for use in reports.model_uses}
        is_complete = reports.complete and (reports.tenants_complete or not is_tenant(name))
        doubt = None if is_complete else "the leader has not heard from all gateways"
        if len(snapshot.enabled_cards) < len(snapshot.cards):
            doubt = "a disabled host has cards"
        usage = await self._read_cards(snapshot)
        return await asyncio.to_thread(check_name_on_cards, name, usage, served, recorded, doubt)

    async def _read_cards(self, snapshot: ClusterSnapshot) -> NamespaceUsage:
        return await self._cards.read(
            {card.xdp_serial: (card.nqn, card.paths) for card in snapshot.enabled_cards}
        )

    async def record_clears(self, certificate: str, nonces: Mapping[str, str]) -> pb.RecordClearsResponse:
        """Record the namespace clears of a gateway's clients, up to the quota of the gateway's certificate.

        Args:
            certificate: The name in the gateway's certificate. Only new records count against its quota.
            nonces: The nonce of each clear, by namespace. The new generation is derived from the nonce.

        Raises:
            InvalidRequest: A name or a nonce is malformed, or the number of clears is out of range.
            ResourceExhausted: The quota allows none of the clears.
        """
        if not 0 < len(nonces) <= MAX_NAMES_PER_WRITE or not all(map(_is_nonce, nonces.values())):
            raise InvalidRequest(f"clears: expected 1 to {MAX_NAMES_PER_WRITE} nonces of 32 hex digits")
        snapshot = await self._snapshot()
        table, owners = snapshot.generations, {record.name: record.owner for record in snapshot.namespaces}
        names = _within_quota(nonces, snapshot, certificate, MAX_RECORDS_PER_CERTIFICATE)
        if not names:
            kind = "tenants" if all(map(is_tenant, nonces)) else "namespaces"
            raise ResourceExhausted(
                f"certificate {certificate} has cleared {MAX_RECORDS_PER_CERTIFICATE} different {kind}: "
                "run clustercli namespace prune"
            )
        records = [
            NamespaceRecord(
                _checked(name),
                next_generation(table.of(name), nonces[name]),
                time.time(),
                owners.get(name, certificate),
            )
            for name in names
        ]
        revision = await cache_records.write_clears(
            self._connection.request_client, records, snapshot.revision
        )
        for name in names:
            if self._limiter.admit(certificate) is not None:
                self._events.record("namespace", name_text(name), f"was cleared by a client of {certificate}")
        return pb.RecordClearsResponse(recorded=names, revision=revision)

    async def prune(self) -> pb.PruneNamespacesResponse:
        """Delete all records of clears. Only the namespaces and tenants in use keep their cached blocks."""
        reports = await self._reports.summary(with_tenants=True)
        if not reports.complete:
            raise Unavailable("the leader has not heard from all gateways yet; try again in 20 s")
        if not reports.tenants_complete:
            self._require_repeat()
        response = await self._prune(reports, "were pruned by an administrator")
        self._prune_refused_at = -math.inf
        return response

    def _require_repeat(self) -> None:
        """Refuse a prune until late reports of tenants have had time to arrive.

        The refusal must end, because the reports stay incomplete with too many tenants, or with a leader of a
        release without tenants.
        """
        waited = time.monotonic() - self._prune_refused_at
        if waited > _REPEAT_SECONDS:
            self._prune_refused_at = time.monotonic()
        if not REPORT_WARMUP_SECONDS <= waited <= _REPEAT_SECONDS:
            raise Unavailable(
                "nothing was pruned, because the leader may not know all tenants in use; try again in "
                f"{REPORT_WARMUP_SECONDS} s, which empties the tenants that are still unreported then"
            )

    async def verify_restored(self, election_state: Callable[[], ElectionState]) -> None:
        """On the leader, prune the namespaces after a restore or recovery, once the gateways have reported.

        The restored data may be missing recent clears, which would make cleared blocks visible again.
        """
        election = election_state()
        leadership = election.leadership
        # One check per term is enough, because every restore starts a new term.
        if leadership is None or not election.leads or leadership.term == self._verified_term:
            return
        if time.monotonic() < leadership.won_at + REPORT_WARMUP_SECONDS:
            return
        try:
            if not (await self._snapshot()).generations_verified:
                reports = self._reports.local_summary(cards_only=False, with_tenants=True)
                await self._prune(reports, "were pruned after a restore or recovery")
            self._verified_term = leadership.term
        except (RequestError, StoreError) as error:
            if self._limiter.admit(None) is not None:
                log.warning("generations not verified", error=str(error))

    async def _prune(self, reports: pb.ReportSummary, event: str) -> pb.PruneNamespacesResponse:
        reported = {name: dict(summary.gateways) for name, summary in reports.namespaces.items()}
        tenants = {name: dict(summary.gateways) for name, summary in reports.tenants.items()}
        async for attempt in Attempts(_PRUNE_ATTEMPTS):
            snapshot = await self._snapshot()
            known = self._connection.verified_generations or snapshot.generations
            table = snapshot.generations
            kept = generations_to_keep(table, reported, known, snapshot.etcd_cluster_id)
            kept = with_kept_tenants(kept, table, tenants, known, snapshot.etcd_cluster_id)
            if attempt >= _PRUNE_ATTEMPTS // 2:
                # After repeated conflicts, keep at most MAX_NAMES_PER_WRITE namespaces. The transaction then
                # checks only their keys instead of the whole prefix, so clears of other namespaces no longer
                # conflict with the prune.
                kept = dict(islice(kept.items(), MAX_NAMES_PER_WRITE))
            if await cache_records.prune_generations(self._connection.request_client, snapshot, kept):
                namespaces = len(of_kind(kept, tenants=False))
                self._events.record("namespace", "generations", f"{event}; {namespaces} namespaces were kept")
                return pb.PruneNamespacesResponse(
                    freed=len(snapshot.namespaces), kept=namespaces, kept_tenants=len(kept) - namespaces
                )
        raise Unavailable("a gateway keeps clearing namespaces; find it in the audit log, and try again")

    async def _snapshot(self) -> ClusterSnapshot:
        return await self._connection.snapshot(require_cluster(self._local.membership))


def _within_quota(names: Iterable[str], snapshot: ClusterSnapshot, owner: str, quota: int) -> list[str]:
    """Return the names that have a record or fit into the quota, which tenants and namespaces each have."""
    recorded = {record.name for record in snapshot.namespaces}
    used = Counter(is_tenant(record.name) for record in snapshot.namespaces if record.owner == owner)
    allowed = []
    for name in names:
        if name not in recorded:
            used[is_tenant(name)] += 1
        if name in recorded or used[is_tenant(name)] <= quota:
            allowed.append(name)
    return allowed


def _message(record: NamespaceRecord, reports: pb.ReportSummary) -> pb.CacheNamespace:
    namespace = pb.CacheNamespace(name=record.name, generation=record.generation, cleared=record.cleared)
    if is_tenant(record.name):
        users = reports.tenants if reports.tenants_complete else None
    else:
        users = reports.namespaces if reports.complete else None
        namespace.models.extend(use for use in reports.model_uses if use.namespace == record.name)
    if users is not None:
        gateways = users[record.name].gateways
        namespace.gateways = sum(gateways.values())
        namespace.gateways_behind = namespace.gateways - gateways.get(record.generation, 0)
    return namespace


def _checked(name: str) -> str:
    try:
        return check_namespace_name(name)
    except ValueError as error:
        raise InvalidRequest(f"the name {error}") from None
