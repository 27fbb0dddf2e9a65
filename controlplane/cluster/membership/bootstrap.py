"""Bring this host into a cluster: `create_cluster` and `add_node`."""

from __future__ import annotations

import asyncio
import itertools
import re
import time
import uuid

from akv.v1 import cluster_pb2
from controlplane.base.addresses import HostPort, is_loopback
from controlplane.base.backoff import Deadline
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.request_errors import DeadlineExceeded, InvalidRequest, RequestError, Unavailable
from controlplane.base.tasks import cancel_and_wait
from controlplane.cluster.etcd.connection import NO_QUORUM_REMEDY, EtcdConnection
from controlplane.cluster.etcd.data_dir import check_data_dir
from controlplane.cluster.etcd.member_file import Membership, PeerHost
from controlplane.cluster.membership import peer_client
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.security.enrollment import enroll
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.security.issuer import Issuer
from controlplane.cluster.security.join_token import JoinToken, JoinTokenError, parse_join_token
from controlplane.cluster.settings import ADDRESS_REMEDY, ClusterSettings
from controlplane.etcd import kv, schema
from controlplane.etcd.cluster_records import update_host
from controlplane.etcd.codec import RecordError
from controlplane.etcd.errors import StoreError
from controlplane.etcd.host_reports import REPORTS_PREFIX
from controlplane.etcd.membership_records import JOINS_PREFIX
from controlplane.etcd.writes import create_cluster
from controlplane.model.cards import ClusterConfig, HostRecord
from controlplane.model.generations import next_generation
from controlplane.security import pki

JOIN_SECONDS = 240.0
JOIN_POLL_SECONDS = 0.5
QUORUM_SECONDS = 5.0
# add_node stops waiting this long before its deadline, so that the caller still receives the reason for the
# delay.
REPLY_SECONDS = 1.0

_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,62})", re.ASCII)
log = get_logger("administration")


class ClusterJoiner:
    """Creates a cluster on this host, or joins this host to an existing one."""

    def __init__(
        self,
        settings: ClusterSettings,
        local: LocalMember,
        host_credentials: HostCredentials,
        issuer: Issuer,
        connection: EtcdConnection,
    ) -> None:
        self._connection = connection
        self._settings = settings
        self._local = local
        self._credentials = host_credentials
        self._issuer = issuer
        self._joining: asyncio.Task[cluster_pb2.AddNodeResponse] | None = None
        self._progress = ""

    async def create_cluster(self, name: str, seconds: float) -> cluster_pb2.CreateClusterResponse:
        """Create a cluster with this host as its first member. Idempotent for the same name.

        Args:
            name: Cluster name.
            seconds: Maximum time to wait for etcd to start.

        Returns:
            The cluster's UUID and, under mTLS on the first call, a join token.

        Raises:
            RequestError: The name is invalid, the host is in another cluster, the existing cluster has no
                quorum, or the wait timed out.
        """
        if not _NAME.fullmatch(name):
            raise InvalidRequest(
                f"invalid cluster name {name[:80]!r}: use 1 to 63 letters, digits, '.', '-' and '_'"
            )
        if self._joining is not None:
            raise RequestError(f"{self._settings.host} is joining a cluster: wait for add_node to finish")
        current = self._local.membership
        if current is not None and current.cluster_name != name:
            raise RequestError(
                f"{self._settings.host} is in cluster {current.cluster_name} ({current.cluster_uuid}): run "
                "remove_node first"
            )
        if current is None:
            self._check_data_dir()
            initial = self._initial_membership(name, str(uuid.uuid4()))
            if self._credentials.secure:
                self._credentials.create_authority(name, initial.cluster_uuid)
            self._start_member(initial)
        membership = await self._wait_for_member(seconds)
        await self._require_quorum(membership)
        response = cluster_pb2.CreateClusterResponse(cluster_uuid=membership.cluster_uuid)
        if current is None and self._credentials.secure:
            response.join_token = (await self._issuer.create_token(0)).token
        return response

    async def add_node(self, via_host: str, token: str, seconds: float) -> cluster_pb2.AddNodeResponse:
        """Join this host to an existing cluster. Idempotent.

        Args:
            via_host: HOST[:PORT] of any host in that cluster.
            token: Join token. Required under mTLS unless this host already has a certificate.
            seconds: Maximum time to wait. The join continues in the background afterwards.

        Raises:
            RequestError: The join was rejected, or the wait timed out.
        """
        via = peer_client.parse_via(via_host, default_port=5000, secure=self._credentials.secure)
        if self._settings.lacks_address and not is_loopback(via.host):
            raise RequestError(
                f"{via.host} cannot reach this host at {self._settings.address}: {ADDRESS_REMEDY}"
            )
        join_token = self._read_token(token)
        self._check_data_dir()
        joining = self._start_join(via, join_token)
        try:
            async with asyncio.timeout(max(seconds / 2, seconds - REPLY_SECONDS)):
                return await asyncio.shield(joining)
        except TimeoutError:
            raise DeadlineExceeded(
                f"{self._settings.host} has not joined yet ({self._progress or 'just started'}); the join "
                "continues, repeat add_node to keep waiting"
            ) from None

    def found(self, name: str, authority: pki.Authority) -> None:
        """Create a cluster with an existing CA, without waiting for etcd.

        Raises:
            RequestError: This host is in a cluster or is joining a cluster, or its files cannot be replaced.
            OSError: The credentials cannot be written.
        """
        if self._local.membership is not None or self._joining is not None:
            raise RequestError(f"{self._settings.host} has entered a cluster meanwhile")
        self._credentials.adopt_authority(authority)
        self._start_member(self._initial_membership(name, pki.cluster_uuid_of(authority.certificate)))

    async def join(self, via: HostPort) -> None:
        """Join through `via` with the existing certificate, and wait for completion. Raises RequestError."""
        await self._start_join(via, None)

    async def close(self) -> None:
        """Cancel a join in progress."""
        if self._joining is not None:
            await cancel_and_wait(self._joining)

    async def _require_quorum(self, membership: Membership) -> None:
        try:
            await self._connection.snapshot(membership, QUORUM_SECONDS)
        except StoreError as error:
            raise Unavailable(
                f"cluster {membership.cluster_name} exists but has no quorum ({error}): {NO_QUORUM_REMEDY}"
            ) from error

    def _start_join(
        self, via: HostPort, token: JoinToken | None
    ) -> asyncio.Task[cluster_pb2.AddNodeResponse]:
        if self._joining is None:
            self._joining = asyncio.create_task(self._enroll_and_join(via, token), name="add-node")
            self._joining.add_done_callback(self._on_join_done)
        return self._joining

    def _on_join_done(self, task: asyncio.Task[cluster_pb2.AddNodeResponse]) -> None:
        self._joining = None
        if not task.cancelled() and (error := task.exception()) is not None:
            log.warning("add_node failed", reason=str(error))

    def _read_token(self, text: str) -> JoinToken | None:
        """Parse a join token, or return None if `text` is empty and no token is needed.

        Raises:
            InvalidRequest: The token is malformed, is missing, or was given without mTLS.
        """
        if not self._credentials.secure:
            if text:
                raise InvalidRequest(
                    "--token requires AWC_SECURITY=mtls: set that on every host, or omit the token"
                )
            return None
        if text:
            try:
                return parse_join_token(text)
            except JoinTokenError as error:
                raise InvalidRequest(str(error)) from None
        if not self._credentials.ready:
            raise InvalidRequest(
                f"{self._settings.host} has no certificate: pass --token to add_node (create one with "
                "clustercli pki token on a host of the cluster)"
            )
        return None

    async def _enroll_and_join(self, via: HostPort, token: JoinToken | None) -> cluster_pb2.AddNodeResponse:
        """Exchange the token for a certificate, unless already a member, and then join."""
        if token is not None and self._local.membership is None:
            self._credentials.check_replaceable()  # fail before `enroll` consumes the one-time token
            enrolled = await enroll(via.host, token, self._settings.host, self._settings.address)
            self._credentials.install(
                enrolled.ca_pem, enrolled.certificate_pem, enrolled.key_pem, enrolled.ca_key_pem
            )
        return await self._join(str(via))

    async def _join(self, via: str) -> cluster_pb2.AddNodeResponse:
        deadline = Deadline(JOIN_SECONDS)
        cluster = await peer_client.cluster_of(self._credentials, via)
        if self._is_member_of(cluster):
            await self._wait_for_member(deadline.remaining())
            return cluster_pb2.AddNodeResponse(cluster_uuid=cluster.cluster_uuid, cluster_name=cluster.name)
        await self._wait_until_left(cluster.name, deadline)
        peers = tuple(
            PeerHost(host.host, host.addresses["api"], host.addresses.get("etcd_client", ""))
            for host in cluster.hosts
            if host.enabled and host.host != self._settings.host and "api" in host.addresses
        )
        response = await self._request_until_accepted([via, *(peer.api for peer in peers)], deadline)
        self._start_member(peer_client.membership_from_join(self._settings, response, peers))
        self._progress = "its etcd member is starting"
        await self._wait_for_member(deadline.remaining())
        return cluster_pb2.AddNodeResponse(
            cluster_uuid=response.cluster_uuid, cluster_name=response.cluster_name
        )

    def _initial_membership(self, name: str, cluster_uuid: str) -> Membership:
        host, peer_url = self._settings.host, self._settings.peer_url
        return Membership("creating", host, peer_url, cluster_uuid, name, f"{host}={peer_url}")

    def _check_data_dir(self) -> None:
        """Check the data directory again, because it may have changed since the service started."""
        try:
            check_data_dir(self._settings.data_dir)
        except OSError as error:
            raise RequestError(f"{self._settings.host} cannot use AWC_DATA_DIR: {error}") from error

    def _start_member(self, initial: Membership) -> None:
        try:
            self._local.start_fresh(initial)
        except OSError as error:
            raise RequestError(
                f"{self._settings.host} cannot write member.json: {error}; check {self._settings.state_dir} "
                "and try again"
            ) from error

    def _is_member_of(self, cluster: cluster_pb2.GetClusterResponse) -> bool:
        """Return True if this host is enabled in `cluster`.

        Raises:
            RequestError: This host is in another cluster.
        """
        current = self._local.membership
        if current is None:
            return False
        host = self._settings.host
        if current.cluster_uuid != cluster.cluster_uuid:
            raise RequestError(
                f"{host} is in cluster {current.cluster_name} ({current.cluster_uuid}), not in "
                f"{cluster.name} ({cluster.cluster_uuid}): run remove_node first"
            )
        return any(record.host == host and record.enabled for record in cluster.hosts)

    async def _wait_until_left(self, cluster_name: str, deadline: Deadline) -> None:
        """Wait for the controller to notice an earlier remove_node of this host."""
        while self._local.membership is not None:
            self._progress = f"it is being removed from {cluster_name}"
            if deadline.expired:
                raise DeadlineExceeded(
                    f"{self._settings.host} is still being removed from {cluster_name} after "
                    f"{JOIN_SECONDS:g} s: check its log and repeat remove_node"
                )
            await asyncio.sleep(min(JOIN_POLL_SECONDS, self._settings.cycle_seconds))

    async def _request_until_accepted(self, hosts: list[str], deadline: Deadline) -> peer_client.JoinResponse:
        """Repeat JoinCluster until it is accepted, failing over to the next host if one is unavailable."""
        request = peer_client.join_request(self._settings)
        log_dedup = ChangeDetector()
        candidates = itertools.cycle(dict.fromkeys(hosts))
        target = next(candidates)
        while True:
            try:
                response = await peer_client.join(self._credentials, target, request)
                self._progress = response.reason
            except Unavailable as error:
                response, self._progress = None, str(error)
                target = next(candidates)
            if response is not None and response.accepted:
                return response
            if log_dedup.changed(self._progress):
                log.info("add_node waiting", reason=self._progress)
            if deadline.expired:
                raise DeadlineExceeded(
                    f"{self._settings.host} was not admitted within {JOIN_SECONDS:g} s: {self._progress}"
                )
            await asyncio.sleep(min(JOIN_POLL_SECONDS, self._settings.cycle_seconds))

    async def _wait_for_member(self, seconds: float) -> Membership:
        try:
            return await self._local.wait_member(seconds)
        except TimeoutError:
            problem = self._local.problem or "no response so far"
            raise DeadlineExceeded(
                f"etcd on {self._settings.host} is not running yet: {problem}; see "
                f"{self._settings.log_dir / 'etcd.log'}"
            ) from None


async def write_initial_records(
    settings: ClusterSettings, connection: EtcdConnection, issuer: Issuer, membership: Membership
) -> None:
    """Prepare the records of a new or restored cluster. Idempotent. Raises StoreError or RequestError."""
    client, own = connection.client, HostRecord(settings.host, True, settings.witness, settings.addresses)
    if membership.phase == "creating":
        config = ClusterConfig(
            membership.cluster_name, time.time(), membership.cluster_uuid, settings.card_limit
        )
        generation = ""
        if settings.statefulset is not None:
            # A StatefulSet replaces a lost cluster automatically, and the cards may still store blocks that
            # were cleared in the lost cluster. A new default generation keeps those blocks unreachable.
            generation = next_generation("", config.uuid)
        current = await create_cluster(client, config, generation)
        if current.uuid != config.uuid:
            raise RecordError(f"etcd already holds cluster {current.uuid} ({current.name})")
        await update_host(client, settings.host, lambda stored: stored or own)
        await issuer.secure_cluster(client)
        return
    # After a restore, delete the leader key, join requests, host reports and card health, which describe the
    # old etcd cluster. In particular, a stale sick verdict must not take a card out of service.
    snapshot = await connection.snapshot(membership)
    prefixes = [JOINS_PREFIX, REPORTS_PREFIX, *(schema.health_prefix(r.host) for r in snapshot.hosts)]
    await client.txn([], [kv.delete(schema.LEADER_KEY), *map(kv.delete_prefix, prefixes)])
    await update_host(client, settings.host, lambda _: own)
