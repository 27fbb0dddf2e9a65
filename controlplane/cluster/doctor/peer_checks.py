"""Checks that involve other hosts: connectivity in both directions, DNS, clock skew and conflicts."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from ipaddress import ip_address
from urllib.parse import urlsplit

from akv.v1 import cluster_pb2 as pb
from controlplane.base.addresses import AddressError, HostPort, is_ip_address, parse_host_port
from controlplane.base.request_errors import InvalidRequest, RequestError
from controlplane.base.resolver import ResolveError, resolve
from controlplane.cluster.doctor.local_checks import connect_error
from controlplane.cluster.membership import peer_client
from controlplane.cluster.security.enrollment import request_preflight
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.security.join_token import JoinToken
from controlplane.cluster.settings import ClusterSettings
from controlplane.health.card_cli import ListedCard
from controlplane.health.findings import Finding, failed, ok, skipped, warning

MAX_ENDPOINTS = 8
# Keys of a host record's `addresses` that are TCP endpoints.
ENDPOINT_KEYS = ("api", "exporter", "ping", "etcd_client", "etcd_peer")
CLOCK_GOOD_SECONDS, CLOCK_BAD_SECONDS = 1.0, 30.0
RESOLVE_SECONDS = 2.0


async def check_peer(own_host: str, request: pb.CheckPeerRequest) -> pb.CheckPeerResponse:
    """Probe the reachability of the requesting host's endpoints, and resolve that host's name.

    Raises:
        InvalidRequest: An endpoint is malformed, or there are too many endpoints.
    """
    _check_endpoints(request)
    reasons = await asyncio.gather(*(connect_error(endpoint) for endpoint in request.endpoints))
    return pb.CheckPeerResponse(
        host=own_host,
        resolved=await _addresses_of(request.host, next(iter(request.endpoints), "")),
        unreachable=[
            pb.UnreachableEndpoint(endpoint=endpoint, reason=reason)
            for endpoint, reason in zip(request.endpoints, reasons, strict=True)
            if reason
        ],
        time=time.time(),
    )


def _check_endpoints(request: pb.CheckPeerRequest) -> None:
    if len(request.endpoints) > MAX_ENDPOINTS:
        raise InvalidRequest(f"too many endpoints: {len(request.endpoints)}, the limit is {MAX_ENDPOINTS}")
    for endpoint in request.endpoints:
        try:
            parse_host_port(endpoint)
        except AddressError as error:
            raise InvalidRequest(f"{endpoint[:80]!r} is not ADDRESS:PORT: {error}") from None


async def run_preflight(
    host_credentials: HostCredentials,
    get_cluster: Callable[[], Awaitable[pb.GetClusterResponse]],
    request: pb.CheckPeerRequest,
) -> pb.PreflightReport:
    """Have every enabled host probe the reachability of a host that is about to join.

    Raises:
        RequestError: The endpoints in `request` are invalid, or `get_cluster` failed.
    """
    _check_endpoints(request)
    started_at = time.time()
    cluster = await get_cluster()
    others = [host for host in cluster.hosts if host.enabled and host.host != request.host]
    probes = await asyncio.gather(*(_request_probe(host_credentials, host, request) for host in others))
    return pb.PreflightReport(cluster=cluster, probes=probes, started_at=started_at, finished_at=time.time())


async def _request_probe(
    host_credentials: HostCredentials, host: pb.ClusterHost, request: pb.CheckPeerRequest
) -> pb.PeerProbe:
    """Call CheckPeer on one host. A failure is returned in the `error` field."""
    sent_at = time.time()
    try:
        response = await peer_client.check_peer(host_credentials, host.addresses["api"], request)
    except (RequestError, KeyError) as error:
        return pb.PeerProbe(host=host.host, error=str(error) or "unknown error")
    received_at = time.time()
    return pb.PeerProbe(
        host=host.host,
        response=response,
        clock_difference=response.time - received_at,
        round_trip=received_at - sent_at,
    )


async def _addresses_of(host: str, endpoint: str) -> list[str]:
    """Resolve the DNS name in `endpoint`, or `host` if `endpoint` has no name. Return [] on failure."""
    address = endpoint.rpartition(":")[0]
    name = address if address and not is_ip_address(address) else host
    try:
        return sorted(await resolve(name, RESOLVE_SECONDS))
    except ResolveError:
        return []


async def check_own_name(settings: ClusterSettings) -> Finding:
    """Check that the DNS name in AWC_ADDRESS resolves to the address that this host listens on."""
    name, remedy = settings.address, "correct the DNS record, or wait until its change has propagated"
    try:
        addresses = await resolve(name, RESOLVE_SECONDS)
    except ResolveError as error:
        return failed("address", str(error), remedy)
    text = f"{name} is {', '.join(addresses)}"
    if settings.listen_address in addresses or ip_address(settings.listen_address).is_unspecified:
        return ok("address", text)
    return warning("address", f"{text}, but this host listens on {settings.listen_address}", remedy)


async def check_cluster(
    settings: ClusterSettings,
    host_credentials: HostCredentials,
    via: str,
    cards: Sequence[ListedCard],
    is_member: bool,
) -> list[Finding]:
    """Check connectivity, clocks and identity conflicts between this host and every host of a cluster.

    Args:
        settings: This host's settings.
        host_credentials: This host's certificate.
        via: HOST:PORT of any host of the cluster.
        cards: This host's cards, whose serials and NQNs must not conflict with the cluster's.
        is_member: This host already runs etcd. If False, temporary listeners stand in for etcd's ports.
    """
    try:
        cluster = await peer_client.cluster_of(host_credentials, via)
    except RequestError as error:
        remedy = "specify a running host of the cluster, and open port 5000 between the hosts"
        return [failed("cluster", f"cannot get the cluster state from {via}: {error}", remedy)]
    findings = _check_conflicts(settings, via, cluster, cards)
    own = HostPort(settings.address, settings.api_port)
    etcd = [] if is_member else _etcd_endpoints(settings)
    async with _placeholder_listeners(settings, etcd):
        endpoints = [
            *map(str, (own, *_etcd_endpoints(settings))),
            *await _reachable(_exporter_endpoints(settings)),
        ]
        request = pb.CheckPeerRequest(host=settings.host, endpoints=endpoints)
        others = _other_hosts(settings, cluster)
        probes = await asyncio.gather(*(_request_probe(host_credentials, host, request) for host in others))
    return findings + await _evaluate_probes(settings, others, probes, endpoints)


async def check_before_joining(
    settings: ClusterSettings, via: str, token: JoinToken | None, cards: Sequence[ListedCard]
) -> list[Finding]:
    """Check a host that has no certificate yet.

    Without a join token, only outbound connectivity can be tested. With a token, the host `via` also has
    every host of the cluster probe the reachability of this host.
    """
    findings = await _check_enrollment_ports(settings, via)
    if token is None:
        text = (
            "this host has no certificate yet: pass --token to run the cluster checks (the token is not "
            "consumed)"
        )
        return [*findings, skipped("cluster", text)]
    listen_addresses = [HostPort(settings.address, settings.api_port), *_etcd_endpoints(settings)]
    listen_addresses += [HostPort(settings.address, settings.enroll_port), *_exporter_endpoints(settings)]
    endpoints = list(map(str, listen_addresses))
    try:
        async with _placeholder_listeners(settings, listen_addresses):
            preflight = await request_preflight(parse_host_port(via).host, token, settings.host, endpoints)
    except RequestError as error:
        remedy = "specify a running host of the cluster and a valid token (clustercli pki token)"
        return [*findings, failed("cluster", f"cannot get the cluster state from {via}: {error}", remedy)]
    report = preflight.report
    others = _other_hosts(settings, report.cluster)
    # NTP's offset estimate, which assumes equal delay in both directions.
    clock_offset = (
        (report.started_at - preflight.sent_at) + (report.finished_at - preflight.received_at)
    ) / 2
    uncertainty = max(
        0.0, (preflight.received_at - preflight.sent_at) - (report.finished_at - report.started_at)
    )
    findings += _check_conflicts(settings, via, report.cluster, cards)
    return findings + await _evaluate_probes(
        settings, others, report.probes, endpoints, clock_offset, uncertainty
    )


async def _check_enrollment_ports(settings: ClusterSettings, via: str) -> list[Finding]:
    enroll = str(HostPort(parse_host_port(via).host, settings.enroll_port))
    remedy = (
        "start awide-cluster there, check that it was installed with --address, and open ports 5000 and 5001"
    )
    return [
        failed(f"to-{service}", f"{service} at {endpoint}: {reason}", remedy)
        if (reason := await connect_error(endpoint))
        else ok(f"to-{service}", f"this host reaches {service} at {endpoint}")
        for service, endpoint in (("api", via), ("enrollment", enroll))
    ]


def _check_conflicts(
    settings: ClusterSettings, via: str, cluster: pb.GetClusterResponse, cards: Sequence[ListedCard]
) -> list[Finding]:
    findings = [ok("cluster", f"{via} is in cluster {cluster.name} of {len(cluster.hosts)} hosts")]
    return findings + _check_identity(settings, cluster) + _check_serials(settings, cluster, cards)


def _other_hosts(settings: ClusterSettings, cluster: pb.GetClusterResponse) -> list[pb.ClusterHost]:
    return [host for host in cluster.hosts if host.enabled and host.host != settings.host]


def _check_identity(settings: ClusterSettings, cluster: pb.GetClusterResponse) -> list[Finding]:
    for host in cluster.hosts:
        address = host.addresses.get("etcd_peer", "")
        if host.host != settings.host and host.enabled and address == settings.peer_url:
            text = f"{address} is already used by {host.host}"
            return [failed("identity", text, "correct AWC_ADDRESS or the ports")]
        if host.host == settings.host and host.enabled and address not in {"", settings.peer_url}:
            text = f"the cluster has a host {host.host} at {address}"
            return [
                failed("identity", text, "choose another AWC_HOST or, if the host has moved, remove it first")
            ]
    return [ok("identity", f"name {settings.host} and address {settings.peer_url} are unique")]


def _check_serials(
    settings: ClusterSettings, cluster: pb.GetClusterResponse, cards: Iterable[ListedCard]
) -> list[Finding]:
    findings = []
    for card in cards:
        serial = settings.xdp_serials.get(card.device, card.serial)
        for host in cluster.hosts:
            for other in host.cards:
                same = (other.xdp_serial == serial, other.nqn == card.nqn)
                if host.host != settings.host and any(same) and not all(same):
                    text = (
                        f"{card.device} ({serial}, {card.nqn}) and {other.device} of {host.host} "
                        f"({other.xdp_serial}, {other.nqn}) share a serial or an NQN"
                    )
                    remedy = "give each card a unique serial and NQN"
                    findings.append(failed(f"duplicate-{card.device}", text, remedy))
    return findings


def _etcd_endpoints(settings: ClusterSettings) -> list[HostPort]:
    ports = (settings.etcd_client_port, settings.etcd_peer_port)
    return [HostPort(settings.address, port) for port in ports]


def _exporter_endpoints(settings: ClusterSettings) -> list[HostPort]:
    return [
        parse_host_port(endpoint)
        for endpoint in (settings.exporter_endpoint, settings.ping_endpoint)
        if endpoint
    ]


async def _reachable(listen_addresses: Iterable[HostPort]) -> list[str]:
    """Return the endpoints that accept connections."""
    endpoints = list(map(str, listen_addresses))
    reasons = await asyncio.gather(*map(connect_error, endpoints))
    return [endpoint for endpoint, reason in zip(endpoints, reasons, strict=True) if not reason]


@contextlib.asynccontextmanager
async def _placeholder_listeners(
    settings: ClusterSettings, listen_addresses: Iterable[HostPort]
) -> AsyncIterator[None]:
    """Listen on the ports of services that are not running yet, so that peers can probe them."""
    async with contextlib.AsyncExitStack() as stack:
        for address in listen_addresses:
            with contextlib.suppress(OSError):  # the port already has a listener
                server = await asyncio.start_server(_close_connection, settings.listen_address, address.port)
                await stack.enter_async_context(server)
        yield


async def _close_connection(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


async def _evaluate_probes(
    settings: ClusterSettings,
    others: Iterable[pb.ClusterHost],
    probes: Iterable[pb.PeerProbe],
    endpoints: list[str],
    clock_offset: float = 0.0,
    uncertainty: float = 0.0,
) -> list[Finding]:
    """Turn the peers' probes into findings, and test the outbound direction.

    `clock_offset` is the clock of the host that collected the probes minus the local clock, accurate to
    `uncertainty`. Both values are in seconds, and are 0 if this host collected the probes.
    """
    probes_by_host = {probe.host: probe for probe in probes}
    findings: list[Finding] = []
    others = list(others)
    outbound = await asyncio.gather(*map(_check_outbound, others))
    for host, finding in zip(others, outbound, strict=True):
        findings.append(finding)
        probe = probes_by_host.get(host.host, pb.PeerProbe(host=host.host, error="no probe result"))
        if probe.error:
            remedy = f"start the same version of awide-cluster on {host.host}, or remove that host"
            text = f"cannot query {host.host}: {probe.error}"
            findings.append(warning(f"from-{host.host}", text, remedy))
            continue
        findings.append(
            check_clock_skew(host.host, probe.clock_difference + clock_offset, probe.round_trip + uncertainty)
        )
        findings.append(_check_inbound(host.host, probe.response, endpoints))
        resolved_locally = await _addresses_of(host.host, host.addresses.get("api", ""))
        findings.append(
            check_name_resolution(settings.host, host.host, resolved_locally, list(probe.response.resolved))
        )
    return findings


def _check_inbound(host: str, response: pb.CheckPeerResponse, endpoints: list[str]) -> Finding:
    if not response.unreachable:
        return ok(f"from-{host}", f"{host} reaches {', '.join(endpoints)}")
    unreachable = ", ".join(f"{entry.endpoint} ({entry.reason})" for entry in response.unreachable)
    remedy = f"open these ports to {host}, and check that AWC_ADDRESS is routable"
    return failed(f"from-{host}", f"{host} cannot reach {unreachable}", remedy)


async def _check_outbound(host: pb.ClusterHost) -> Finding:
    """Check that this host can reach every endpoint that `host` advertises."""
    served = (host.addresses[name] for name in ENDPOINT_KEYS if name in host.addresses)
    endpoints = sorted({urlsplit(a).netloc if "://" in a else a for a in served})
    reasons = await asyncio.gather(*(connect_error(endpoint) for endpoint in endpoints))
    unreachable = [f"{e} ({reason})" for e, reason in zip(endpoints, reasons, strict=True) if reason]
    if unreachable:
        remedy = f"start the missing services on {host.host} and open their ports to this host"
        return warning(f"to-{host.host}", f"this host cannot reach {', '.join(unreachable)}", remedy)
    return ok(f"to-{host.host}", f"this host reaches {', '.join(endpoints)}")


def check_clock_skew(host: str, difference: float, round_trip: float) -> Finding:
    """Check that two clocks are close enough for certificate validation.

    Args:
        host: The other host.
        difference: The other host's clock minus the local clock, in seconds.
        round_trip: Uncertainty of `difference`, in seconds.
    """
    name, skew = f"clock-{host}", max(0.0, abs(difference) - round_trip)
    text = f"the clock of {host} differs by {abs(difference):.3f} s (within {round_trip:.3f} s)"
    remedy = "synchronize both hosts with NTP (for example chrony)"
    if skew > CLOCK_BAD_SECONDS:
        return failed(name, text + ": certificates may be rejected as not yet valid", remedy)
    return warning(name, text, remedy) if skew > CLOCK_GOOD_SECONDS else ok(name, text)


def check_name_resolution(
    own: str, other: str, resolved_locally: list[str], resolved_remotely: list[str]
) -> Finding:
    """Check that two hosts can resolve each other's names.

    Args:
        own: This host's name.
        other: The other host's name.
        resolved_locally: The addresses of `other` as resolved on this host, or empty on failure.
        resolved_remotely: The addresses of `own` as resolved on the other host, or empty on failure.
    """
    name = f"names-{other}"
    missing = [f"{other} on this host"] if not resolved_locally else []
    missing += [f"{own} on {other}"] if not resolved_remotely else []
    if missing:
        text = f"cannot resolve {' and '.join(missing)}"
        return warning(name, text, "add the names to DNS or /etc/hosts: gateways connect to hosts by name")
    return ok(
        name, f"{other} is {', '.join(resolved_locally)} here, {own} is {', '.join(resolved_remotely)} there"
    )
