"""Reports which of a server's paths to other hosts are not encrypted, for its start text and `akv status`."""

from __future__ import annotations

from collections.abc import Iterator

from akv.server.components import Server
from akv.server.health.snapshot import Snapshot
from controlplane.base.addresses import HostPort, is_loopback
from controlplane.base.config.gateway import GatewayConfig
from controlplane.cluster.doctor.findings import Finding
from controlplane.cluster.doctor.gateway_checks import encryption_finding
from controlplane.gateway.reporter import unencrypted_paths


def check_encryption(server: Server, snapshot: Snapshot) -> list[Finding]:
    """Return one finding, or none if the server exchanges no blocks with other hosts."""
    config = server.gateway.config if server.gateway else None
    unencrypted = [*_card_exposure(server), *unencrypted_paths(snapshot.connections)]
    if config is not None:
        unencrypted += _gateway_exposure(server, config)
    if unencrypted or _has_other_hosts(server):
        return [encryption_finding(list(dict.fromkeys(unencrypted)))]
    return []


def _has_other_hosts(server: Server) -> bool:
    is_reachable = any(not is_loopback(address.host) for address in server.options.card_addresses)
    return is_reachable or server.mode.peers is not None or not server.mode.is_self_contained


def _card_exposure(server: Server) -> Iterator[str]:
    if server.cards and server.options.allow_plain_tcp and _has_other_hosts(server):
        yield "hosts that connect to this server's cards with plain TCP (allow_plain_tcp)"
    for address in server.options.card_addresses:
        if address.transport == "rdma":
            yield f"RDMA to this server's cards at {address.host}"


def _gateway_exposure(server: Server, config: GatewayConfig) -> Iterator[str]:
    """Describe what the settings allow, because the gateway may not have connected to other hosts yet."""
    if config.dhchap_secret_file is None:
        yield "the gateway's connections to other hosts' cards (no dhchap_secret_file)"
    elif config.allow_plain_tcp and _has_other_hosts(server):
        yield "the gateway's connections to cards that accept plain TCP (allow_plain_tcp)"
    if config.port is not None and not is_loopback(config.bind_address):
        yield f"clients of the gateway at {HostPort(config.bind_address, config.port)}"
