"""The methods of the cluster's gRPC services, except CacheService. They are documented in `protos/`."""

from __future__ import annotations

from contextlib import aclosing

from akv.v1 import cluster_pb2, pki_pb2, recovery_pb2
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import PermissionDenied
from controlplane.base.rpc import Call, Method, Service
from controlplane.cluster.api.queries import WAIT_LIMIT_SECONDS, ClusterQueries
from controlplane.cluster.cards.admin import CardsAdmin
from controlplane.cluster.cards.usage import CardUsageReader
from controlplane.cluster.doctor.peer_checks import check_peer
from controlplane.cluster.doctor.runner import HostDoctor
from controlplane.cluster.membership.admin import HostsAdmin
from controlplane.cluster.membership.bootstrap import ClusterJoiner
from controlplane.cluster.recovery.admin import RecoveryAdmin
from controlplane.cluster.security.issuer import Issuer
from controlplane.security import pki
from controlplane.security.tls import NoPeerError, peer_certificate_pem, peer_identity

READ_SECONDS = 5.0
JOIN_SECONDS = 5.0
CHANGE_SECONDS = 300.0
CHECK_SECONDS = 60.0
PKI_SECONDS = 10.0

log = get_logger("operator-api")


def cluster_service(
    host: str, queries: ClusterQueries, joiner: ClusterJoiner, hosts: HostsAdmin, issuer: Issuer | None = None
) -> Service:
    """Return the service for cluster membership and status.

    Pass `issuer` if hosts join without enrolling, as the pods of a StatefulSet do. JoinCluster then registers
    the joining host's certificate and grants the host access to etcd.
    """

    async def add_node(call: Call) -> cluster_pb2.AddNodeResponse:
        return await joiner.add_node(call.request.via_host, call.request.token, call.seconds)

    async def join_cluster(call: Call) -> cluster_pb2.JoinClusterResponse:
        response = await hosts.join_cluster(call.request)
        if response.accepted and issuer is not None:
            await issuer.register_host(peer_certificate_pem(call.context))
        return response

    async def remove_node(call: Call) -> cluster_pb2.RemoveNodeResponse:
        request = call.request
        return await hosts.remove_node(request.host, request.forget_cards, call.seconds, request.revoke)

    methods = {
        "GetMembers": Method(READ_SECONDS, lambda call: queries.get_members(call.request)),
        "GetCluster": Method(READ_SECONDS, lambda _: queries.get_cluster()),
        "CreateCluster": Method(
            CHANGE_SECONDS, lambda call: joiner.create_cluster(call.request.name, call.seconds)
        ),
        "AddNode": Method(CHANGE_SECONDS, add_node),
        "JoinCluster": Method(JOIN_SECONDS, join_cluster),
        "RemoveNode": Method(CHANGE_SECONDS, remove_node),
    }
    return Service(cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"], host, methods)


def operator_service(
    host: str, cards: CardsAdmin, queries: ClusterQueries, doctor: HostDoctor, usage: CardUsageReader
) -> Service:
    """Return the service for cards, the slot plan, events and diagnostics."""

    async def forget_card(call: Call) -> cluster_pb2.ForgetCardResponse:
        log.info("forget_card requested", serial=call.request.xdp_serial, peer=call.context.peer())
        return await cards.forget_card(call.request.xdp_serial, call.request.even_if_listed)

    methods = {
        "ListCards": Method(READ_SECONDS, lambda _: cards.list_cards()),
        "ForgetCard": Method(READ_SECONDS, forget_card),
        "SetCardLimit": Method(READ_SECONDS, lambda call: cards.set_card_limit(call.request.card_limit)),
        "ShowPlan": Method(READ_SECONDS, lambda call: cards.plan(call.request.num_dbs)),
        "ListEvents": Method(
            WAIT_LIMIT_SECONDS + READ_SECONDS, lambda call: queries.list_events(call.request)
        ),
        "ListAlarms": Method(CHECK_SECONDS, lambda _: queries.list_alarms()),
        "CheckHost": Method(
            CHECK_SECONDS, lambda call: doctor.check(call.request.via_host, call.request.token)
        ),
        "GetCardUsage": Method(READ_SECONDS, lambda _: usage.read()),
        "CheckPeer": Method(READ_SECONDS, lambda call: check_peer(host, call.request)),
    }
    return Service(cluster_pb2.DESCRIPTOR.services_by_name["OperatorService"], host, methods)


def pki_service(host: str, issuer: Issuer) -> Service:
    """Return the service for certificates and join tokens."""

    async def issue(call: Call) -> pki_pb2.IssueCertificateResponse:
        request = call.request
        return await issuer.issue(request.role, request.name, request.request_pem, request.days)

    async def renew(call: Call) -> pki_pb2.RenewCertificateResponse:
        try:
            identity = peer_identity(call.context)
            current = pki.load_certificate(peer_certificate_pem(call.context))
        except NoPeerError as error:
            raise PermissionDenied(str(error)) from error
        return await issuer.renew(identity, call.request.request_pem, pki.lifetime(current))

    methods = {
        "IssueCertificate": Method(PKI_SECONDS, issue),
        "RenewCertificate": Method(PKI_SECONDS, renew),
        "RevokeName": Method(PKI_SECONDS, lambda call: issuer.revoke(call.request.name)),
        "CreateToken": Method(PKI_SECONDS, lambda call: issuer.create_token(call.request.ttl_seconds)),
        "GetPki": Method(PKI_SECONDS, lambda _: issuer.overview()),
    }
    return Service(pki_pb2.DESCRIPTOR.services_by_name["PkiService"], host, methods)


def recovery_service(host: str, admin: RecoveryAdmin) -> Service:
    """Return the service for backup, restore, recovery and fencing."""

    async def backup(call: Call) -> None:
        async with aclosing(admin.backup()) as chunks:
            async for chunk in chunks:
                await call.context.write(recovery_pb2.BackupClusterResponse(chunk=chunk))

    async def restore(call: Call) -> recovery_pb2.RestoreClusterResponse:
        return await admin.restore(request.chunk async for request in call.request)

    methods = {
        "RecoverCluster": Method(CHANGE_SECONDS, lambda call: admin.recover(call.request.dry_run)),
        "BackupCluster": Method(CHANGE_SECONDS, backup),
        "RestoreCluster": Method(CHANGE_SECONDS, restore),
        "ExchangeEpoch": Method(READ_SECONDS, lambda call: admin.exchange_epoch(call.request)),
    }
    return Service(recovery_pb2.DESCRIPTOR.services_by_name["RecoveryService"], host, methods)
