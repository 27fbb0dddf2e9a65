"""The service's etcd client, which exists while the host belongs to a cluster."""

from __future__ import annotations

from collections.abc import Iterable

from controlplane.base.request_errors import RequestError, Unavailable
from controlplane.cluster.etcd.member_file import Membership
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.endpoints import CredentialsSource, canonical_endpoint
from controlplane.etcd.errors import StoreError
from controlplane.etcd.membership import Member, MemberStatus, member_status
from controlplane.etcd.snapshot import read_snapshot
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.generations import GenerationTable

CALL_SECONDS = 1.0
PROBE_SECONDS = 2.0
# Timeout of an etcd call for an operator's request. It outlasts a Raft election, and fits within clustercli's
# default deadline.
REQUEST_SECONDS = 5.0
NO_CLUSTER = (
    "this host is not in a cluster: run clustercli create_cluster on the first host, add_node on the others"
)
NO_QUORUM_REMEDY = (
    "start the missing hosts or repair the network; if a majority is lost for good, run clustercli recover "
    "on a survivor, or clustercli restore if no host has its data"
)


class EtcdConnection:
    """Owns the etcd client. Prefers the local member and fails over to the others."""

    def __init__(self, local_url: str, credentials: CredentialsSource | None = None) -> None:
        self._local_url = local_url
        self._credentials = credentials
        self._client: EtcdClient | None = None
        self._local_client: EtcdClient | None = None
        self._uuid = ""
        self._epoch = self._member_id = 0
        self._last_verified: ClusterSnapshot | None = None

    @property
    def client(self) -> EtcdClient:
        """The etcd client.

        Raises:
            RequestError: This host is not in a cluster.
        """
        if self._client is None:
            raise RequestError(NO_CLUSTER)
        return self._client

    @property
    def request_client(self) -> EtcdClient:
        """The etcd client with a longer timeout, for operator requests, which the service does not retry."""
        return self.client.with_timeout(REQUEST_SECONDS)

    @property
    def verified_generations(self) -> GenerationTable | None:
        """The namespace generations from the last snapshot with `generations_verified`, or None.

        This in-memory copy survives a restore, so it can reveal clears that the restored data is missing.
        """
        return self._last_verified.generations if self._last_verified is not None else None

    async def sync_membership(self, membership: Membership | None) -> None:
        """Reconnect if the host's cluster, epoch or member has changed. Disconnect if `membership` is None.

        The endpoints are reset to the peers in member.json. After a recovery, one reset at the new epoch is
        not enough: a late member list from the old quorum may then drop the new cluster's only voter from the
        endpoints. This host's replacement member is a learner, which cannot serve a corrected list, so the
        change of member resets the endpoints again.
        """
        if membership is None or membership.cluster_uuid != self._uuid:
            await self._disconnect()
        if membership is None:
            return
        urls = [self._local_url, *(peer.client_url for peer in membership.peers if peer.client_url)]
        replaced = (membership.epoch, membership.member_id) != (self._epoch, self._member_id)
        if self._client is None:
            self._client = EtcdClient(urls, call_seconds=CALL_SECONDS, credentials=self._credentials)
        elif replaced or membership.bootstrapping:
            self._client.set_endpoints(urls)
        self._uuid, self._epoch = membership.cluster_uuid, membership.epoch
        self._member_id = membership.member_id

    def update_endpoints(self, members: Iterable[Member]) -> None:
        """Replace the client's endpoints with those of `members` and the local member."""
        urls = [url for member in members for url in member.client_urls[:1]]
        endpoints = list(dict.fromkeys(canonical_endpoint(url) for url in [self._local_url, *urls]))
        if self._client is not None and set(endpoints) != set(self._client.endpoints):
            self._client.set_endpoints(endpoints)

    async def snapshot(self, membership: Membership, seconds: float | None = None) -> ClusterSnapshot:
        """Read the cluster's records at one revision.

        Raises:
            Unavailable: etcd contains no cluster, another cluster than `membership`, or an older epoch.
            StoreError: The read failed.
        """
        snapshot = await read_snapshot(self.client, seconds=seconds)
        config = snapshot.config
        if config is None or config.uuid != membership.cluster_uuid:
            found = "no cluster configuration" if config is None else f"cluster {config.uuid}"
            raise Unavailable(
                f"etcd holds {found} instead of cluster {membership.cluster_uuid}; refusing to write to it"
            )
        if snapshot.revision < membership.epoch:
            self.client.avoid_current()
            raise Unavailable("an etcd member responded with data from before the latest recovery")
        if snapshot.generations_verified:
            self._last_verified = snapshot
        return snapshot

    async def local_status(self) -> MemberStatus | None:
        """Return the local member's status, or None if it is unresponsive or has no leader."""
        if self._local_client is None:
            self._local_client = EtcdClient([self._local_url], credentials=self._credentials)
        try:
            return await member_status(
                self._local_client, self._local_client.endpoints[0], seconds=PROBE_SECONDS
            )
        except StoreError:
            return None

    async def close(self) -> None:
        await self._disconnect()
        if self._local_client is not None:
            await self._local_client.close()
            self._local_client = None

    async def _disconnect(self) -> None:
        client, self._client, self._uuid = self._client, None, ""
        if client is not None:
            await client.close()


def require_cluster(membership: Membership | None) -> Membership:
    """Return `membership`, or raise RequestError if the host is not in a cluster."""
    if membership is None:
        raise RequestError(NO_CLUSTER)
    return membership
