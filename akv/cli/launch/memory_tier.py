"""Describes a server's memory tier, for the start texts of `akv serve` and `akv run`."""

from __future__ import annotations

import grpc

from akv.v1 import cache_pb2, cache_pb2_grpc
from controlplane.base.units import format_bytes
from controlplane.base.unix_sockets import unix_target
from controlplane.gateway.config.schema import ConfigError, GatewayConfig
from controlplane.gateway.server_paths import ServerPaths

_CALL_SECONDS = 2.0


def describe_memory_tier(tier: cache_pb2.MemoryTier) -> str:
    if tier.off_reason:
        return f"off: {tier.off_reason}"
    return f"up to {format_bytes(tier.size_bytes)} of idle memory for recent blocks (--memory-tier)"


def fetch_memory_tier(paths: ServerPaths) -> cache_pb2.MemoryTier | None:
    """Ask the server in `paths` for the state of its tier. Return None if the server cannot tell."""
    credentials = grpc.local_channel_credentials(grpc.LocalConnectionType.UDS)
    with grpc.secure_channel(unix_target(str(paths.api_socket)), credentials) as channel:
        stub = cache_pb2_grpc.CacheServiceStub(channel)
        try:
            traffic = stub.GetTraffic(cache_pb2.GetTrafficRequest(), timeout=_CALL_SECONDS)
        except grpc.RpcError:
            return None
    return traffic.gateways[0].memory_tier if traffic.gateways else None


def configured_memory_tier(paths: ServerPaths) -> str | None:
    """Return the setting of the server in `paths` as a value of `--memory-tier`, or None if it is unknown."""
    try:
        size = GatewayConfig.load_yaml(paths.gateway_config, {}).memory_tier_size
    except ConfigError:
        return None
    return str(size or "off")
