"""Credentials and options of a gRPC client's TLS channel.

Clients verify `HOST_DNS_NAME` instead of the address they dialled, so any alias of a cluster host works.
A client that must reach one particular host uses `host_options`.
"""

from __future__ import annotations

import grpc

from controlplane.base.addresses import parse_host_port
from controlplane.security.credentials import Credentials
from controlplane.security.pki import HOST_DNS_NAME, server_name

# Options for a channel that accepts any host of the cluster.
TLS_OPTIONS: tuple[tuple[str, str], ...] = (("grpc.ssl_target_name_override", HOST_DNS_NAME),)


def host_options(target: str) -> tuple[tuple[str, str | int], ...]:
    """Return the options for a channel to the host that advertises `target` (ADDRESS:PORT)."""
    return (
        ("grpc.ssl_target_name_override", server_name(parse_host_port(target).host)),
        # By default, gRPC would reconnect to stale addresses for 30 s before resolving the name again.
        ("grpc.dns_min_time_between_resolutions_ms", 1000),
    )


def channel_credentials(credentials: Credentials) -> grpc.ChannelCredentials:
    """Build client credentials. The channel also needs `TLS_OPTIONS` or `host_options`."""
    return grpc.ssl_channel_credentials(
        root_certificates=credentials.ca_pem,
        private_key=credentials.key_pem,
        certificate_chain=credentials.certificate_pem,
    )
