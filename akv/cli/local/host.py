"""A storage host of a local cluster: the cluster service, its etcd member and the card exporter."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path

import grpc
import psutil

from akv.cli.local.gateway import CHANNEL_OPTIONS
from akv.cli.local.process import DEFAULT_TIMEOUT, LocalClusterError, Process, wait_until
from akv.v1 import cluster_pb2, cluster_pb2_grpc
from controlplane.base.programs import find_program, python_module

DEFAULT_PORTS = {
    "AWC_API_PORT": 5000,
    "AWC_ETCD_CLIENT_PORT": 2379,
    "AWC_ETCD_PEER_PORT": 2380,
    "AWC_EXPORTER_PORT": 7891,
    "AWC_PING_PORT": 9427,
}
_CLUSTER_NAME = "local"
_CYCLE_SECONDS = 1.0
_RPC_TIMEOUT = 5.0


class LocalHost:
    """A storage host named after its directory, serving plaintext on a loopback address."""

    def __init__(
        self, directory: Path, address: str, ports: Mapping[str, int], card_dir: Path, log_dir: Path
    ) -> None:
        self.name = directory.name
        self.endpoint = f"{address}:{ports['AWC_API_PORT']}"
        card_cli = shlex.join([find_program("akv-softcard"), "list", "--json", "--state-dir", str(card_dir)])
        settings = {
            "AWC_HOST": self.name,
            "AWC_ADDRESS": address,
            **ports,
            "AWC_DATA_DIR": directory / "etcd",
            "AWC_LOG_DIR": log_dir / self.name,
            "AWC_MONITORING_DIR": directory / "monitoring",
            "AWC_CARD_CLI": card_cli,
            "AWC_CYCLE_SECONDS": _CYCLE_SECONDS,
            "AWC_METRICS": "exporters",  # No Prometheus: the leader scrapes the exporters itself.
            "AWC_SECURITY": "insecure-loopback",
        }
        config_dir = directory / "config"
        config_dir.mkdir(parents=True, exist_ok=True)
        (directory / "monitoring").mkdir(exist_ok=True)
        lines = (f"{key}={value}\n" for key, value in settings.items())
        (config_dir / "awide-cluster.env").write_text("".join(lines), encoding="utf-8")

        service = python_module("controlplane.apps.awide_cluster", "--config-dir", config_dir)
        listen = f"{address}:{ports['AWC_EXPORTER_PORT']}"
        exporter = python_module(
            "controlplane.apps.akv_exporter", "card", "--listen", listen, "--card-cli", card_cli
        )
        self.service = Process(self.name, service, log_dir / f"{self.name}.log")
        self.exporter = Process(f"{self.name}-exporter", exporter, log_dir / f"{self.name}-exporter.log")
        self._channel = grpc.insecure_channel(self.endpoint, CHANNEL_OPTIONS)
        self._stub = cluster_pb2_grpc.ClusterServiceStub(self._channel)

    def start(self) -> None:
        self.service.start()
        self.exporter.start()

    def close(self) -> None:
        self._channel.close()

    def join(self, seed: LocalHost) -> None:
        """Join the cluster of `seed`, or create the cluster if this host is the seed. Idempotent.

        Raises:
            LocalClusterError: The cluster service returned an error.
        """
        wait_until(lambda: self._is_member() is not None, f"{self.name} to start", processes=[self.service])
        if self._is_member():
            return
        try:
            if seed is self:
                self._stub.CreateCluster(
                    cluster_pb2.CreateClusterRequest(name=_CLUSTER_NAME), timeout=DEFAULT_TIMEOUT
                )
            else:
                self._stub.AddNode(
                    cluster_pb2.AddNodeRequest(via_host=seed.endpoint), timeout=DEFAULT_TIMEOUT
                )
        except grpc.RpcError as error:
            raise LocalClusterError(f"{self.name} could not join the cluster: {error.details()}") from error

    def set_card_limit(self, limit: int) -> None:
        """Set the maximum number of cards that the cluster uses.

        Raises:
            LocalClusterError: The cluster service refused the limit, or is unreachable.
        """
        request = cluster_pb2.SetCardLimitRequest(card_limit=limit)
        try:
            cluster_pb2_grpc.OperatorServiceStub(self._channel).SetCardLimit(request, timeout=DEFAULT_TIMEOUT)
        except grpc.RpcError as error:
            raise LocalClusterError(f"cannot set the card limit to {limit}: {error.details()}") from error

    def get_cluster(self) -> cluster_pb2.GetClusterResponse:
        """Return this host's view of the cluster, or an empty message if it is unavailable."""
        try:
            cluster: cluster_pb2.GetClusterResponse = self._stub.GetCluster(
                cluster_pb2.GetClusterRequest(), timeout=_RPC_TIMEOUT
            )
        except grpc.RpcError:
            return cluster_pb2.GetClusterResponse()
        return cluster

    def card_health(self) -> dict[str, int]:
        """Return `health_xdp` (0 healthy, 1 sick, 2 unknown) of every card in the cluster, by serial."""
        return {card.xdp_serial: card.health_xdp for host in self.get_cluster().hosts for card in host.cards}

    def etcd_pid(self) -> int:
        """Return the PID of this host's etcd.

        Raises:
            LocalClusterError: etcd is not running.
        """
        for child in psutil.Process(self.service.pid).children():
            try:
                if child.name() == "etcd":
                    return child.pid
            except psutil.NoSuchProcess:
                continue  # The child was a short-lived card CLI command, and has exited.
        raise LocalClusterError(f"{self.name} is not running etcd")

    def _is_member(self) -> bool | None:
        """Return whether this host belongs to a cluster, or None while its API is unreachable."""
        try:
            return bool(
                self._stub.GetMembers(cluster_pb2.GetMembersRequest(), timeout=_RPC_TIMEOUT).cluster_uuid
            )
        except grpc.RpcError as error:
            return False if error.code() == grpc.StatusCode.FAILED_PRECONDITION else None
