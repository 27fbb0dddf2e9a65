"""Reports which of a server's paths to other hosts are not encrypted, for its start text and `akv status`."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.base.addresses import HostPort, is_loopback
from controlplane.gateway.reporter import unencrypted_paths
from controlplane.health.findings import Finding
from controlplane.health.gateway_checks import PLAIN_TCP_ALLOWED, encryption_finding
from controlplane.server.components import Server
from controlplane.server.health.snapshot import Snapshot


def check_encryption(server: Server, snapshot: Snapshot) -> list[Finding]:
    """Return one finding, or none if the server exchanges no blocks with other hosts."""
    unencrypted = [*_allowed_by_settings(server), *unencrypted_paths(snapshot.connections)]
    return [encryption_finding(unencrypted)] if unencrypted or _has_other_hosts(server) else []


def _has_other_hosts(server: Server) -> bool:
    is_reachable = any(not is_loopback(address.host) for address in server.options.card_addresses)
    return is_reachable or server.mode.peers is not None or not server.mode.is_self_contained


def _allowed_by_settings(server: Server) -> Iterator[str]:
    """Describe the unencrypted paths that the settings allow, whether or not a host uses them yet."""
    config = server.gateway.config if server.gateway else None
    allows_plain_tcp = server.options.allow_plain_tcp or (config is not None and config.allow_plain_tcp)
    if allows_plain_tcp and _has_other_hosts(server):
        yield PLAIN_TCP_ALLOWED
    for address in server.options.card_addresses:
        if address.transport == "rdma":
            yield f"RDMA to this server's cards at {address.host}"
    if config is None:
        return
    if config.dhchap_secret_file is None:
        yield "connections to the cards of other hosts (the gateway has no dhchap_secret_file)"
    if config.port is not None and not is_loopback(config.bind_address):
        yield f"the gateway's clients at {HostPort(config.bind_address, config.port)}"
