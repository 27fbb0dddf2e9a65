"""A gateway of a local cluster, and read-only access to the state of any gateway."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import akv_client
import grpc
import yaml
from prometheus_client.parser import text_string_to_metric_families

from akv.cli.local.process import DEFAULT_TIMEOUT, Process, wait_until
from akv.v1 import dataplane_pb2, dataplane_pb2_grpc, plan_pb2
from controlplane.base.programs import free_port, python_module
from controlplane.base.unix_sockets import unix_target
from controlplane.gateway.server_paths import ServerPaths

CHANNEL_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    # Reconnect quickly. Local processes restart within seconds, so gRPC's default backoff would dominate
    # every wait.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
]
_RPC_TIMEOUT = 10.0
_DEFAULT_PORT = 5557


class GatewayMonitor:
    """Reads the dataplane status and the status file of the gateway that runs in `directory`.

    Each query of the dataplane blocks for up to 10 s.
    """

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.socket = ServerPaths.inside(directory).bound_gateway_socket
        self.config_file = directory / "gateway.yaml"
        self.status_file = directory / "status.prom"
        self._dataplane_socket = directory / "dataplane.sock"
        self._channel = grpc.insecure_channel(unix_target(str(self._dataplane_socket)), CHANNEL_OPTIONS)
        self._stub = dataplane_pb2_grpc.DataplaneServiceStub(self._channel)

    def close(self) -> None:
        self._channel.close()

    def path_settings(self) -> dict[str, str]:
        """Return the gateway.yaml keys that put a gateway's files where this monitor expects them."""
        return {
            "client_socket": str(self.socket),
            "dataplane_socket": str(self._dataplane_socket),
            "status_file": str(self.status_file),
            "state_dir": str(self.directory),
        }

    def status(self) -> dataplane_pb2.GetStatusResponse:
        """Return the dataplane's cards and counters, or an empty message if it is unreachable."""
        try:
            status: dataplane_pb2.GetStatusResponse = self._stub.GetStatus(
                dataplane_pb2.GetStatusRequest(), timeout=_RPC_TIMEOUT
            )
        except grpc.RpcError:
            return dataplane_pb2.GetStatusResponse()
        return status

    def plan(self) -> plan_pb2.Plan:
        """Return the dataplane's plan, or an empty message if it has none or is unreachable."""
        try:
            plan: plan_pb2.Plan = self._stub.GetPlan(
                dataplane_pb2.GetPlanRequest(), timeout=_RPC_TIMEOUT
            ).plan
        except grpc.RpcError:
            return plan_pb2.Plan()
        return plan

    def routable_cards(self) -> set[str]:
        """Return the serials that the plan marks as routable."""
        return {slot.card.serial for slot in self.plan().slots if slot.routable}

    def active_cards(self) -> set[str]:
        """Return the serials that are both routable and connected."""
        return {card.serial for card in self.status().cards if card.active}

    def puts_by_card(self) -> dict[str, int]:
        """Return each card's `puts_total` by serial, or an empty dict if the dataplane is unreachable."""
        return {card.serial: card.metrics["puts_total"] for card in self.status().cards}

    def metrics(self) -> dict[tuple[str, str], float]:
        """Return the status file's samples by name and first label value ("" for an unlabelled sample)."""
        try:
            families = text_string_to_metric_families(self.status_file.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return {}
        samples = (sample for family in families for sample in family.samples)
        return {(sample.name, next(iter(sample.labels.values()), "")): sample.value for sample in samples}


class LocalGateway(GatewayMonitor):
    """A dataplane and its control process.

    Args:
        name: Prefix of the log file names.
        directory: Location of the sockets and the configuration.
        address: Loopback address for TCP clients.
        settings: Keys of gateway.yaml.
        log_dir: Location of the log files.
        static_plan: Returns the plan for `push_plan` to apply. If given, no control process runs.
    """

    def __init__(
        self,
        name: str,
        *,
        directory: Path,
        address: str,
        settings: Mapping[str, Any],
        log_dir: Path,
        static_plan: Callable[[], plan_pb2.Plan] | None,
    ) -> None:
        super().__init__(directory)
        self.address = address
        self.port = free_port(address, _DEFAULT_PORT)
        self.settings = {"bind_address": address, "port": self.port, **self.path_settings(), **settings}
        self._static_plan = static_plan

        def process(role: str, module: str) -> Process:
            command = python_module(module, "--config", self.config_file)
            return Process(f"{name}-{role}", command, log_dir / f"{name}-{role}.log")

        self.dataplane = process("dataplane", "dataplane")
        self.control = process("control", "controlplane.apps.akv_control")

    def start(self) -> None:
        """Start whichever process is not running, and wait until the dataplane responds."""
        self.config_file.write_text(yaml.safe_dump(self.settings), encoding="utf-8")
        self.dataplane.start()
        if self._static_plan is None:
            self.control.start()
        wait_until(lambda: self.status().backend, "the dataplane to start", processes=[self.dataplane])
        self.push_plan()

    def push_plan(self) -> None:
        """Apply the static plan. Does nothing if a control process manages the plan."""
        if self._static_plan is not None and self.dataplane.running:
            plan = self._static_plan()
            plan.sequence = self.plan().sequence + 1
            wait_until(lambda: self._try_apply(plan), "the plan to be served", processes=[self.dataplane])

    def _try_apply(self, plan: plan_pb2.Plan) -> bool:
        """Apply the plan. Return False if a worker did not confirm in time, so the caller must retry."""
        try:
            self._stub.ApplyPlan(dataplane_pb2.ApplyPlanRequest(plan=plan), timeout=DEFAULT_TIMEOUT)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
            return False
        return True

    def connect(self, namespace: str = "default", *, tcp: bool = False, **options: Any) -> akv_client.Client:
        """Return a connected client, which the caller closes. `options` go to `akv_client.connect`."""
        options |= {"host": self.address, "port": self.port} if tcp else {"socket": str(self.socket)}
        client = akv_client.connect(namespace=namespace, **options)
        wait_until(lambda: client.connected, "the client to connect", processes=[self.dataplane])
        return client
