"""Handle JoinCluster and RemoveNode.

Any host can record these requests in etcd. The leader then changes the membership (`decision.reconcile`).
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from urllib.parse import urlsplit

from akv.v1 import cluster_pb2
from controlplane.base.addresses import AddressError, is_loopback, parse_host_port
from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import (
    DeadlineExceeded,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    RequestError,
    Unavailable,
)
from controlplane.cluster.etcd.connection import (
    NO_QUORUM_REMEDY,
    EtcdConnection,
    require_cluster,
)
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.events import EventSink
from controlplane.cluster.membership.connectivity import Reports, link_problem
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.membership.monitor import QuorumMonitor
from controlplane.cluster.membership.planner import removal_keeps_quorum
from controlplane.cluster.membership.view import member_views
from controlplane.cluster.security.issuer import revoke_access
from controlplane.cluster.settings import HOST_NAME
from controlplane.etcd import pki_records
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.cluster_records import disable_host, forget_card, update_host
from controlplane.etcd.errors import OutcomeUnknown, StoreError, StoreUnavailable
from controlplane.etcd.host_reports import read_reports
from controlplane.etcd.membership import Member, list_members
from controlplane.etcd.membership_records import JoinRecord, clear_join, read_join, write_join
from controlplane.etcd.writes import delete_card
from controlplane.model.alarms import Alarm, RejectedIdentities
from controlplane.model.cards import ClusterSnapshot, HostRecord

POLL_SECONDS = 0.2
RETRY_SECONDS = 10.0
MAX_ADDRESSES = 16
MAX_ADDRESS_LENGTH = 256
# A host may rejoin under the same name from a new address once its old member has been unresponsive for this
# long.
MOVED_AFTER_SECONDS = 5.0

log = get_logger("hosts")


class HostsAdmin:
    """Admits and removes hosts."""

    def __init__(
        self,
        local: LocalMember,
        connection: EtcdConnection,
        monitor: QuorumMonitor,
        events: EventSink,
        *,
        secure: bool = False,
    ) -> None:
        self._local = local
        self._connection = connection
        self._monitor = monitor
        self._events = events
        self._secure = secure
        self._rejected = RejectedIdentities()
        self._silent_since: dict[str, tuple[int, float]] = {}  # host -> (member ID, time of first failure)

    def alarms(self) -> list[Alarm]:
        return self._rejected.alarms(time.monotonic())

    async def join_cluster(self, request: cluster_pb2.JoinClusterRequest) -> cluster_pb2.JoinClusterResponse:
        """Record a join request. The joining host repeats the call until the leader has added its member.

        Raises:
            NotFound: A removed host tried to rejoin automatically.
            RequestError: The request is invalid or conflicts with another host, or etcd is unavailable.
        """
        _check_join(request, secure=self._secure)
        membership = require_cluster(self._local.membership)
        try:
            return await self._join(membership, request)
        except StoreError as error:
            raise Unavailable(f"{request.host} cannot join now: etcd: {error}") from error

    async def remove_node(
        self, host: str, forget_cards: bool, seconds: float, revoke: bool = False
    ) -> cluster_pb2.RemoveNodeResponse:
        """Disable a host and wait until the leader has removed its etcd member.

        Args:
            host: Name of the host to remove.
            forget_cards: Also remove its cards from the registry.
            seconds: Maximum time to wait. The removal continues afterwards.
            revoke: Also revoke the host's certificates, even if the host rejoins in the meantime.

        Raises:
            RequestError: The host is unknown, is the last one or is needed for quorum, or the wait timed out.
        """
        if not HOST_NAME.fullmatch(host):
            raise InvalidRequest(f"{host[:80]!r} is not a host name")
        membership = require_cluster(self._local.membership)
        if revoke and (not self._secure or host == membership.host):
            raise InvalidRequest("--revoke needs mutual TLS, and must be run against a remaining host")
        forgotten: list[str] = []
        deadline = Deadline(seconds)
        client = self._connection.client  # fetched early: a host that removes itself loses its client
        record = await self._disable(membership, host, forgotten if forget_cards else None, seconds)
        if revoke:
            await revoke_access(self._connection.request_client, host)
        await self._wait_removed(client, record, deadline)
        return cluster_pb2.RemoveNodeResponse(forgotten_serials=forgotten)

    async def _join(
        self, membership: Membership, request: cluster_pb2.JoinClusterRequest
    ) -> cluster_pb2.JoinClusterResponse:
        if request.cluster_uuid not in {"", membership.cluster_uuid}:
            raise RequestError(
                f"peer belongs to cluster {membership.cluster_name} ({membership.cluster_uuid}), not "
                f"{request.cluster_uuid}, and cannot replace the member"
            )
        if request.epoch > membership.epoch or membership.bootstrapping:
            raise Unavailable(f"{membership.host} is not yet running the current etcd cluster")
        client = self._connection.client
        snapshot = await self._connection.snapshot(membership)
        members = await list_members(client)
        await self._check_identity(request, snapshot, members)
        # Check etcd directly, because the authorizer's copy of the revoked names can be one cycle old.
        if (not_revoked := await pki_records.unless_revoked(client, request.host)) is None:
            raise PermissionDenied(f"the name {request.host} was revoked: choose another AWC_HOST")
        own = next((m for m in members if request.peer_url in m.peer_urls), None)
        for former in _hosts_at_peer_url(request, snapshot):
            await update_host(client, former.host, _without_peer_url)
        await update_host(
            client, request.host, lambda current: _joined_record(request, current), [not_revoked]
        )
        response = cluster_pb2.JoinClusterResponse(
            cluster_uuid=membership.cluster_uuid,
            cluster_name=membership.cluster_name,
            etcd_cluster_token=membership.cluster_uuid,
            epoch=membership.epoch,
        )
        if own is not None and not own.started:
            response.accepted = True
            response.member_id = f"{own.id:016x}"
            response.initial_cluster = _initial_cluster(snapshot, members, request)
            return response
        lost = own or next((m for m in members if _is_previous_member(m, request)), None)
        response.reason = await self._record_join_request(request, lost, members)
        return response

    async def _check_identity(
        self, request: cluster_pb2.JoinClusterRequest, snapshot: ClusterSnapshot, members: list[Member]
    ) -> None:
        """Reject an automatic rejoin by a removed host, and a name or peer URL that is in use."""
        if request.rejoin and not any(
            entry.host == request.host and entry.enabled for entry in snapshot.hosts
        ):
            raise NotFound(
                f"{request.host} was removed from the cluster: run clustercli add_node on it to join again"
            )
        # Ignore a rejoining host's previous member in the conflict check, unless that member responds. A
        # response means that the host was cloned, not moved.
        claimed = [
            member
            for member in members
            if not _is_previous_member(member, request) or await self._still_runs(member, request)
        ]
        try:
            _check_conflicts(request, snapshot, claimed)
        except RequestError as error:
            remedy = f"correct or stop the joining host at {request.peer_url}"
            self._rejected.record(request.host, str(error), remedy, time.monotonic())
            raise

    async def _still_runs(self, member: Member, request: cluster_pb2.JoinClusterRequest) -> bool:
        """Return True if the member that a rejoining host wants to replace responds to a health probe.

        Raises:
            Unavailable: The member has another address than the request, and has been unresponsive for less
                than MOVED_AFTER_SECONDS, so it may only be starting or slow. The joining host retries.
        """
        if (await self._monitor.probe(member)).responsive:
            self._silent_since.pop(request.host, None)
            return True
        now = time.monotonic()
        silent_id, since = self._silent_since.get(request.host, (None, now))
        if silent_id != member.id:
            since = now
            self._silent_since[request.host] = member.id, since
        if request.peer_url not in member.peer_urls and now - since < MOVED_AFTER_SECONDS:
            raise Unavailable(f"checking that {request.host} no longer runs at its previous address")
        return False

    async def _record_join_request(
        self, request: cluster_pb2.JoinClusterRequest, lost: Member | None, members: list[Member]
    ) -> str:
        """Store the join request and return the reason the host must wait."""
        client = self._connection.client
        previous = await read_join(client, request.host)
        join = JoinRecord(request.host, request.peer_url, lost.id if lost is not None else 0)
        if await write_join(client, join):
            log.info(
                "join requested", host=request.host, peer_url=request.peer_url, replaces=f"{join.replaces:x}"
            )
            action = (
                "lost its etcd member and requested a replacement" if request.rejoin else "requested to join"
            )
            self._events.record("host", request.host, action)
        if previous is not None and previous.refused:
            return (
                f"its previous learner was removed ({previous.refused}); it is queued behind the other hosts"
            )
        return _wait_reason(lost, members, await read_reports(client))

    async def _disable(
        self, membership: Membership, host: str, forgotten: list[str] | None, seconds: float
    ) -> HostRecord:
        """Disable the host, retrying through an etcd election. Every step is idempotent."""
        deadline = Deadline(min(RETRY_SECONDS, seconds / 2))
        while True:
            try:
                return await self._try_disable(membership, host, forgotten)
            except (StoreUnavailable, OutcomeUnknown) as error:
                if deadline.expired:
                    raise Unavailable(
                        f"cannot remove {host}: etcd: {error}; without a quorum, {NO_QUORUM_REMEDY}"
                    ) from error
            except StoreError as error:
                raise Unavailable(f"cannot remove {host}: etcd: {error}") from error
            await asyncio.sleep(POLL_SECONDS)

    async def _try_disable(
        self, membership: Membership, host: str, forgotten: list[str] | None
    ) -> HostRecord:
        client = self._connection.client
        snapshot = await self._connection.snapshot(membership)
        record = next((entry for entry in snapshot.hosts if entry.host == host), None)
        if record is None:
            names = ", ".join(sorted(entry.host for entry in snapshot.hosts))
            raise NotFound(
                f"there is no host {host} in cluster {membership.cluster_name}; its hosts are {names}"
            )
        if record.enabled:
            staying = _remaining_host(snapshot, record)
            await self._check_removal(client, record)
            await disable_host(client, host, staying, snapshot.revision)
        await clear_join(client, host)
        log.info("host disabled", host=host, forget_cards=forgotten is not None)
        self._events.record("host", host, "was removed by an administrator")
        if forgotten is not None:
            await self._forget(client, snapshot, host, forgotten)
        return record

    async def _check_removal(self, client: EtcdClient, record: HostRecord) -> None:
        members = await list_members(client)
        member = next((m for m in members if record.addresses.get("etcd_peer") in m.peer_urls), None)
        if member is None:
            return
        probes = await self._monitor.probe_all(tuple(members))
        views = member_views(members, probes, await read_reports(client))
        # The only voter may be removed if a learner is ready, because the leader promotes the learner first.
        has_successor = len(views) == 2 and all(view.ready for view in views)
        if has_successor or removal_keeps_quorum(views, member.id):
            return
        raise RequestError(
            f"cannot remove {record.host}: the quorum would be lost because too few other etcd members "
            "respond; restore them or add a host first"
        )

    async def _forget(
        self, client: EtcdClient, snapshot: ClusterSnapshot, host: str, forgotten: list[str]
    ) -> None:
        """Unregister the host's cards, except those that another host also lists.

        Each card record is deleted after the registry entry, because a retry needs the record to find the
        card. The unregistered serials are appended to `forgotten`.
        """
        elsewhere = {card.xdp_serial for card in snapshot.cards if card.host != host}
        for card in (card for card in snapshot.cards if card.host == host):
            if card.xdp_serial not in elsewhere and await forget_card(client, card.xdp_serial):
                forgotten.append(card.xdp_serial)
                log.info("card forgotten", serial=card.xdp_serial, host=host)
                self._events.record("card", card.xdp_serial, f"was forgotten with its host {host}")
            await delete_card(client, host, card.device)

    async def _wait_removed(self, client: EtcdClient, record: HostRecord, deadline: Deadline) -> None:
        """Wait until the etcd member of `record` is removed, or until the local host has left the cluster.

        etcd errors are retried, because removing the Raft leader can cause an election.
        """
        peer_url = record.addresses.get("etcd_peer")
        while self._local.membership is not None:
            try:
                if not any(peer_url in member.peer_urls for member in await list_members(client)):
                    return
            except StoreError as error:
                log.info("remove_node waiting", host=record.host, reason=str(error))
            if deadline.remaining() < 1.0:
                raise DeadlineExceeded(
                    f"{record.host} is disabled, but the leader has not removed its etcd member yet; repeat "
                    "remove_node to keep waiting"
                )
            await asyncio.sleep(POLL_SECONDS)


def _remaining_host(snapshot: ClusterSnapshot, leaving: HostRecord) -> str:
    """Return the name of an enabled host other than `leaving`.

    Raises:
        RequestError: `leaving` is the last enabled host.
    """
    others = [entry.host for entry in snapshot.hosts if entry.enabled and entry.host != leaving.host]
    if not others:
        raise RequestError(f"{leaving.host} is the cluster's last host: stop its service instead")
    return min(others)


def _check_join(request: cluster_pb2.JoinClusterRequest, *, secure: bool) -> None:
    if not HOST_NAME.fullmatch(request.host):
        raise InvalidRequest(f"{request.host[:80]!r} is not a host name: correct AWC_HOST")
    for url in (request.client_url, request.peer_url):
        _check_url(url, secure=secure)
    texts = [text for pair in request.addresses.items() for text in pair]
    if len(request.addresses) > MAX_ADDRESSES or any(len(text) > MAX_ADDRESS_LENGTH for text in texts):
        raise InvalidRequest(f"host {request.host} sent too many or too long addresses")
    if request.addresses.get("etcd_peer") != request.peer_url:
        raise InvalidRequest(f"host {request.host} sent two different etcd peer URLs")


def _check_url(url: str, *, secure: bool) -> None:
    parts = urlsplit(url[:MAX_ADDRESS_LENGTH])
    try:
        target = parse_host_port(parts.netloc)
    except AddressError as error:
        raise InvalidRequest(f"{url[:80]!r} is not an etcd URL: {error}") from None
    if secure and (parts.scheme != "https" or parts.path):
        raise InvalidRequest(
            f"{url[:80]!r} is not https://ADDRESS:PORT: run every host with the same AWC_SECURITY"
        )
    if not secure and (parts.scheme != "http" or parts.path or not is_loopback(target.host)):
        raise InvalidRequest(
            f"{url[:80]!r} is not http://LOOPBACK:PORT, which insecure-loopback mode requires"
        )


def _check_conflicts(
    request: cluster_pb2.JoinClusterRequest, snapshot: ClusterSnapshot, members: list[Member]
) -> None:
    """Raise RequestError if the name or the peer URL is in use."""
    has_member = any(request.peer_url in member.peer_urls for member in members)
    for other in _hosts_at_peer_url(request, snapshot):
        if other.enabled or has_member:
            raise RequestError(
                f"{request.peer_url} is already used by {other.host}: correct AWC_ADDRESS or AWC_HOST"
            )
    for member in members:
        if member.name == request.host and request.peer_url not in member.peer_urls:
            raise RequestError(
                f"{request.host} is already a member at {', '.join(member.peer_urls)}: choose another "
                f"AWC_HOST or, if the host has moved, run remove_node -n {request.host} first"
            )


def _hosts_at_peer_url(
    request: cluster_pb2.JoinClusterRequest, snapshot: ClusterSnapshot
) -> list[HostRecord]:
    """Return the other hosts whose record has the joining host's peer URL."""
    same = (entry for entry in snapshot.hosts if entry.addresses.get("etcd_peer") == request.peer_url)
    return [entry for entry in same if entry.host != request.host]


def _without_peer_url(current: HostRecord | None) -> HostRecord | None:
    """Drop a disabled host's peer URL so that a joining host can reuse it. None means no change."""
    if current is None or current.enabled:
        return None
    return replace(current, addresses={k: v for k, v in current.addresses.items() if k != "etcd_peer"})


def _is_previous_member(member: Member, request: cluster_pb2.JoinClusterRequest) -> bool:
    """Return True if the request is a rejoin that replaces `member`."""
    return request.rejoin and request.lost_member_id == f"{member.id:016x}"


def _joined_record(request: cluster_pb2.JoinClusterRequest, current: HostRecord | None) -> HostRecord | None:
    if request.rejoin and (current is None or not current.enabled):
        return None  # the host was removed concurrently
    return HostRecord(request.host, True, request.witness, dict(request.addresses))


def _initial_cluster(
    snapshot: ClusterSnapshot, members: list[Member], request: cluster_pb2.JoinClusterRequest
) -> str:
    """Build etcd's --initial-cluster. Unstarted members have no name, so their host's name is used."""
    hosts = {record.addresses.get("etcd_peer", ""): record.host for record in snapshot.hosts}
    hosts[request.peer_url] = request.host
    pairs = [
        (member.name or hosts.get(url, f"{member.id:x}"), url)
        for member in members
        for url in member.peer_urls
    ]
    return ",".join(f"{name}={url}" for name, url in pairs)


def _wait_reason(lost: Member | None, members: list[Member], reports: Reports) -> str:
    if lost is not None:
        return "waiting for the leader to remove the lost etcd member"
    learner = next((member for member in members if member.learner), None)
    if learner is not None:
        text = f"the leader adds one host at a time, and {learner.name or 'a host'} is still a learner"
        voters = [member for member in members if not member.learner]
        problem = link_problem(learner, voters, reports) if learner.started else None
        return f"{text}: {problem}" if problem else text
    return "waiting for the leader to add the etcd member"
