"""Run the checks for `clustercli doctor`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import compress
from urllib.parse import urlsplit

from akv.v1 import cache_pb2
from akv.v1 import cluster_pb2 as pb
from controlplane.base.addresses import is_ip_address
from controlplane.base.request_errors import InvalidRequest, RequestError
from controlplane.cluster.doctor.etcd_release import check_etcd_release
from controlplane.cluster.doctor.local_checks import (
    check_cards,
    check_disk,
    check_exporter,
    check_listening,
    check_port,
    check_runner,
)
from controlplane.cluster.doctor.peer_checks import check_before_joining, check_cluster, check_own_name
from controlplane.cluster.membership import peer_client
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.security.join_token import JoinToken, JoinTokenError, parse_join_token
from controlplane.cluster.settings import ADDRESS_REMEDY, ClusterSettings
from controlplane.etcd.membership import MemberStatus
from controlplane.health.card_cli import CardCli, ListedCard
from controlplane.health.findings import Finding, failed, ok, skipped, warning
from controlplane.health.gateway_checks import check_gateway_encryption, check_gateway_speed
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.security.credentials import CredentialFiles
from controlplane.security.exporter_tls import scraper_tls


class HostDoctor:
    """Checks this host and its connectivity to a cluster."""

    def __init__(
        self,
        settings: ClusterSettings,
        local: LocalMember,
        cli: CardCli,
        host_credentials: HostCredentials,
        list_alarms: Callable[[], Awaitable[pb.ListAlarmsResponse]],
        get_traffic: Callable[[], Awaitable[cache_pb2.GetTrafficResponse]],
        etcd_status: Callable[[], Awaitable[MemberStatus | None]],
    ) -> None:
        self._etcd_status = etcd_status
        self._list_alarms = list_alarms
        self._get_traffic = get_traffic
        self._settings = settings
        self._local = local
        self._cli = cli
        self._credentials = host_credentials

    async def check(self, via_host: str, token: str = "") -> pb.CheckHostResponse:
        """Run all checks.

        Args:
            via_host: Any host of the cluster. If empty, a host that is already in a cluster uses a known
                peer.
            token: Join token, for a host without a certificate. It is not consumed.

        Raises:
            InvalidRequest: An argument is malformed.
        """
        via = ""
        if via_host:
            via = str(peer_client.parse_via(via_host, default_port=5000, secure=self._credentials.secure))
        join_token = self._read_token(token, via)
        settings, membership = self._settings, self._local.membership
        findings = self._ports(membership is not None)
        if settings.lacks_address:
            findings.append(failed("address", f"no other host can reach {settings.address}", ADDRESS_REMEDY))
        elif not is_ip_address(settings.address):
            findings.append(await check_own_name(settings))
        findings += await self._monitoring()
        findings.append(await asyncio.to_thread(check_runner, settings))
        status = await self._etcd_status() if membership is not None else None
        findings.append(
            await asyncio.to_thread(check_etcd_release, settings, status.version if status else None)
        )
        findings += await asyncio.to_thread(check_disk, settings.data_dir)
        card_findings, cards = await check_cards(settings, self._cli)
        findings += card_findings
        if membership is not None and membership.peers and not via:
            via = await self._first_responding([peer.api for peer in membership.peers])
        findings += await self._check_cluster(via, join_token, cards, is_member=membership is not None)
        if membership is not None:
            findings += await self._alarms()
            findings += await self._gateways()
        return pb.CheckHostResponse(host=settings.host, checks=map(_to_proto, findings))

    async def _first_responding(self, apis: list[str]) -> str:
        """Choose a peer that is up, or else this host, so that one dead peer does not prevent the checks."""
        results = await asyncio.gather(*(peer_client.is_up(self._credentials, api) for api in apis))
        return next(compress(apis, results), self._settings.api_endpoint)

    async def _alarms(self) -> list[Finding]:
        """Return a finding for each active alarm."""
        response = await self._list_alarms()
        findings = [
            (failed if self._is_failure(alarm) else warning)(
                f"alarm-{alarm.name}", f"{alarm.subject}: {alarm.text}", alarm.remedy
            )
            for alarm in response.alarms
        ] or [ok("alarms", "the cluster has no alarms")]
        if response.gateways_unknown:
            findings.append(skipped("gateways", "the leader does not have every gateway's report yet"))
        return findings

    def _is_failure(self, alarm: pb.Alarm) -> bool:
        """Return True if the alarm is a failure for this host, rather than a warning.

        The cluster tolerates an etcd member that is down, so `member-down` is a failure only on that member's
        own host.
        """
        own_member_is_down = alarm.name == ClusterAlarm.MEMBER_DOWN and alarm.subject == self._settings.host
        return alarm.severity == "critical" or own_member_is_down

    async def _gateways(self) -> list[Finding]:
        try:
            traffic = await self._get_traffic()
        except RequestError:
            return []  # `_alarms` already reports that the gateways' reports are unavailable.
        encryption = check_gateway_encryption(
            traffic.gateways, allow_plain_tcp=self._settings.allow_plain_tcp
        )
        return [*check_gateway_speed(traffic.gateways), encryption]

    async def _check_cluster(
        self, via: str, token: JoinToken | None, cards: list[ListedCard], *, is_member: bool
    ) -> list[Finding]:
        if not via:
            text = "run doctor -n HOST to check connectivity to a cluster"
            return [skipped("cluster", text)]
        if not self._credentials.ready:
            return await check_before_joining(self._settings, via, token, cards)
        return await check_cluster(self._settings, self._credentials, via, cards, is_member)

    def _read_token(self, text: str, via: str) -> JoinToken | None:
        """Parse the token, if given. Raises InvalidRequest."""
        if not text:
            return None
        if not self._credentials.secure or not via:
            raise InvalidRequest("--token requires -n HOST and AWC_SECURITY=mtls")
        try:
            return parse_join_token(text)
        except JoinTokenError as error:
            raise InvalidRequest(str(error)) from None

    async def _monitoring(self) -> list[Finding]:
        """Check that the exporter can be scraped and that Prometheus, if configured, is listening."""
        settings = self._settings
        findings = [await self._exporter()]
        if settings.metrics == "prometheus" and self._local.membership is None:
            findings.append(
                skipped("prometheus", "its configuration is written once the host is in a cluster")
            )
        elif settings.metrics == "prometheus":
            remedy = "start Prometheus with AWC_MONITORING_DIR/prometheus.yml: without it health is unknown"
            endpoint = urlsplit(settings.prometheus_url).netloc
            findings.append(await check_listening("prometheus", endpoint, "Prometheus", remedy))
        return findings

    async def _exporter(self) -> Finding:
        if self._settings.exporter_tls and not self._credentials.ready:
            return skipped(
                "exporter", "it listens only once create_cluster or add_node has issued a certificate"
            )
        files = CredentialFiles.in_directory(self._settings.pki_dir)
        tls = scraper_tls(files) if self._settings.exporter_tls else None
        return await check_exporter(self._settings.exporter_endpoint, tls)

    def _ports(self, is_member: bool) -> list[Finding]:
        settings = self._settings
        if is_member:
            return [skipped("etcd-ports", "in use by this host's etcd member")]
        ports = {"etcd clients": settings.etcd_client_port, "etcd peers": settings.etcd_peer_port}
        return [
            check_port(f"port-{port}", settings.listen_endpoint(port), purpose)
            for purpose, port in ports.items()
        ]


def _to_proto(finding: Finding) -> pb.HostCheck:
    return pb.HostCheck(name=finding.name, result=finding.result, text=finding.text, remedy=finding.remedy)
