"""Keep hosts that missed a recovery or restore from running the old etcd cluster.

Each recovery starts an epoch, which is also the new etcd cluster's first revision. etcd itself keeps old and
new members apart by cluster ID, but the old members could still form a quorum among themselves. Hosts
therefore exchange epochs before they start etcd and periodically afterwards. A host that learns of a newer
epoch archives its data and requests a new member.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

import grpc
from akv.v1 import recovery_pb2 as pb
from akv.v1 import recovery_pb2_grpc

from controlplane.base.logging import get_logger
from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.connection import require_cluster
from controlplane.cluster.etcd.member_file import PeerHost
from controlplane.cluster.membership.supervisor import MemberSupervisor
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings

EXCHANGE_SECONDS = 5.0
CALL_SECONDS = 2.0

log = get_logger("recovery")


class EpochFence:
    """Both sides of the ExchangeEpoch call."""

    def __init__(
        self, settings: ClusterSettings, supervisor: MemberSupervisor, host_credentials: HostCredentials
    ) -> None:
        self._settings = settings
        self._supervisor = supervisor
        self._credentials = host_credentials

    async def exchange(self) -> list[str]:
        """Exchange epochs with all known peers. Return those that did not respond as part of this cluster."""
        membership = self._supervisor.membership
        peers = membership.peers if membership is not None else ()
        responded = await asyncio.gather(*map(self._call, peers))
        return sorted(peer.host for peer, result in zip(peers, responded, strict=True) if not result)

    async def handle(self, request: pb.ExchangeEpochRequest) -> pb.ExchangeEpochResponse:
        """Serve a peer's call. Raises RequestError unless both hosts are in the same cluster."""
        self._adopt(request.sender)
        return pb.ExchangeEpochResponse(sender=self._own_epoch())

    async def _call(self, peer: PeerHost) -> bool:
        try:
            async with self._credentials.channel(peer.api) as channel:
                stub: recovery_pb2_grpc.RecoveryServiceAsyncStub = recovery_pb2_grpc.RecoveryServiceStub(
                    channel
                )
                request = pb.ExchangeEpochRequest(sender=self._own_epoch())
                self._adopt((await stub.ExchangeEpoch(request, timeout=CALL_SECONDS)).sender)
        except (grpc.aio.AioRpcError, RequestError):
            return False
        return True

    def _own_epoch(self) -> pb.HostEpoch:
        membership, settings = require_cluster(self._supervisor.membership), self._settings
        return pb.HostEpoch(
            cluster_uuid=membership.cluster_uuid,
            epoch=membership.announced_epoch,
            host=settings.host,
            api=settings.api_endpoint,
            client_url=settings.client_url,
        )

    def _adopt(self, other: pb.HostEpoch) -> None:
        """Give up this host's member if `other` is newer. The supervisor then requests a replacement."""
        own = require_cluster(self._supervisor.membership)
        if other.cluster_uuid != own.cluster_uuid:
            raise RequestError(f"{own.host} belongs to another cluster ({own.cluster_uuid})")
        if other.epoch <= own.epoch:
            return
        sender = PeerHost(other.host, other.api, other.client_url)
        peers = (sender, *(peer for peer in own.peers if peer.host != other.host))
        try:
            self._supervisor.start_fresh(replace(own, phase="member", epoch=other.epoch, peers=peers))
        except OSError as error:
            log.warning("cannot fence the etcd member", reason=str(error))
            raise RequestError(f"{own.host} cannot write member.json: {error}") from error
        log.warning("etcd member fenced", reason=f"{other.host} reports a newer recovery", epoch=other.epoch)
