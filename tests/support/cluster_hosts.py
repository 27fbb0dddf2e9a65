"""Cluster hosts on loopback addresses: `awide-cluster`, a real etcd, a card CLI and an exporter each."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from akv.v1 import cluster_pb2
from akv.v1.cluster_pb2_grpc import ClusterServiceStub, OperatorServiceStub
from clustercli.call import CallError
from clustercli.output import to_document
from clustercli.render import cluster as render_cluster
from clustercli.target import Target
from controlplane.cluster.etcd.binary import find_etcd
from tests.support.addresses import LoopbackNet
from tests.support.cli import Outcome, run_cli
from tests.support.cluster_calls import call_cluster
from tests.support.etcd import EtcdMember
from tests.support.procs import START, Program, mark_logs, python_environment, python_module, wait_until

CYCLE_SECONDS = 0.4
START_SECONDS = 60.0
API_PORT, EXPORTER_PORT = 5000, 7891


def card(number: int, state: str = "running", port: int = 4420) -> dict[str, Any]:
    """One card as a card CLI lists it."""
    return {
        "id": f"xdp{number}",
        "serial": f"L0P{number}",
        "nqn": f"nqn.2026-01.test:L0P{number}",
        "uuid": f"00000000-0000-0000-0000-00000000000{number}",
        "state": state,
        "addresses": [{"transport": "tcp", "traddr": "127.0.0.1", "trsvcid": str(port)}],
    }


@dataclass
class ClusterHost:
    """A test host with its own directory, processes and scriptable card CLI."""

    name: str
    address: str
    directory: Path
    witness: bool = False
    secure: bool = False
    service: Program | None = field(default=None, repr=False)
    exporter: Program | None = field(default=None, repr=False)

    def wrap_command(self, command: list[str]) -> list[str]:
        """Return the command line that runs `command` on this host. Subclasses enter a namespace."""
        return command

    @property
    def exporter_security(self) -> tuple[str, ...]:
        """TLS options for the exporters."""
        return ("--tls-dir", str(self.exporter_tls_dir)) if self.secure else ()

    @property
    def exporters_wait(self) -> bool:
        """True while the exporters must wait for the host's certificate."""
        return self.secure and not (self.exporter_tls_dir / "cert.pem").exists()

    @property
    def environment(self) -> Mapping[str, str]:
        """Extra environment variables for the service."""
        return {}

    @property
    def api(self) -> str:
        return f"{self.address}:{API_PORT}"

    @property
    def cli_target(self) -> str:
        """Value for clustercli's --host: the admin socket under mTLS, otherwise the API address."""
        return f"unix:{self.admin_socket}" if self.secure else self.api

    @property
    def admin_socket(self) -> Path:
        return self.directory / "admin.sock"

    @property
    def pki_dir(self) -> Path:
        return self.directory / "config" / "state" / "pki"

    @property
    def exporter_tls_dir(self) -> Path:
        return self.pki_dir.with_name("exporter")

    @property
    def data_dir(self) -> Path:
        return self.directory / "etcd"

    @property
    def monitoring_dir(self) -> Path:
        return self.directory / "monitoring"

    @property
    def member_file(self) -> Path:
        return self.directory / "config" / "state" / "member.json"

    @property
    def etcd(self) -> EtcdMember:
        """Handle for querying the host's member through etcd's JSON gateway."""
        return EtcdMember(self.name, self.address, self.data_dir)

    @property
    def running(self) -> Program:
        assert self.service is not None, f"{self.name} was not started"
        return self.service

    def set_cards(self, *cards: dict[str, Any]) -> None:
        """Make the card CLI list these cards."""
        self.set_cli(f"cat <<'END'\n{json.dumps({'cards': list(cards)})}\nEND")

    def set_cli(self, script: str) -> None:
        """Atomically replace the card CLI with a shell script."""
        self.directory.mkdir(parents=True, exist_ok=True)
        temporary = self.directory / "cards.tmp"
        temporary.write_text(f"#!/bin/sh\n{script}\n")
        temporary.chmod(temporary.stat().st_mode | stat.S_IXUSR)
        temporary.replace(self.directory / "cards")

    def configure(self, **extra: str) -> None:
        """Write the service's settings. `extra` overrides the defaults."""
        config = self.directory / "config"
        config.mkdir(parents=True, exist_ok=True)
        self.monitoring_dir.mkdir(exist_ok=True)
        values = {
            "AWC_HOST": self.name,
            "AWC_ADDRESS": self.address,
            "AWC_DATA_DIR": str(self.data_dir),
            "AWC_LOG_DIR": str(self.directory / "log"),
            "AWC_ETCD_BINARY": str(_fast_etcd(self.directory)),
            "AWC_CARD_CLI": str(self.directory / "cards"),
            # Scripted cards do not respond to NVMe Identify.
            "AWC_CARD_CHECK_SECONDS": "0",
            "AWC_CYCLE_SECONDS": str(CYCLE_SECONDS),
            "AWC_WITNESS": str(int(self.witness)),
            "AWC_METRICS": "exporters",
            "AWC_MONITORING_DIR": str(self.monitoring_dir),
            "AWC_SECURITY": "mtls" if self.secure else "insecure-loopback",
            "AWC_EXPORTER_TLS": str(int(self.secure)),
            "AWC_ADMIN_SOCKET": str(self.admin_socket),
            **extra,
        }
        lines = [f"{key}={value}\n" for key, value in values.items()]
        (config / "awide-cluster.env").write_text("".join(lines))

    def start(self) -> None:
        """Start the service and wait until it is ready."""
        self.spawn().wait_event("ready", START_SECONDS, after=START)

    def spawn(self) -> Program:
        """Start the service without waiting."""
        arguments = ("--config-dir", str(self.directory / "config"))
        command = self.wrap_command(python_module("controlplane.apps.awide_cluster", *arguments))
        self.service = Program(command, env=python_environment(self.environment), name=self.name)
        return self.service

    def start_exporter(self) -> None:
        """Start the card exporter and wait until it is ready."""
        event = "no certificate yet" if self.exporters_wait else "ready"
        self.spawn_exporter().wait_event(event, START_SECONDS, after=START)

    def spawn_exporter(self) -> Program:
        """Start the card exporter without waiting."""
        listen = f"{self.address}:{EXPORTER_PORT}"
        cli = ("--card-cli", str(self.directory / "cards"), "--max-age", "0.1")
        arguments = ("--listen", listen, *cli, *self.exporter_security)
        self.exporter = Program(
            self.wrap_command(python_module("controlplane.apps.akv_exporter", "card", *arguments))
        )
        return self.exporter

    def etcd_pid(self) -> int:
        """Return the PID of the service's etcd child. Raises AssertionError if there is none."""
        children = Path(f"/proc/{self.running.pid}/task/{self.running.pid}/children").read_text().split()
        for child in map(int, children):
            with contextlib.suppress(OSError):
                if b"--initial-cluster-state" in Path(f"/proc/{child}/cmdline").read_bytes():
                    return child
        raise AssertionError(f"{self.name} has no etcd process")

    def kill_etcd(self) -> int:
        """SIGKILL the member; returns its pid."""
        pid = self.etcd_pid()
        os.kill(pid, signal.SIGKILL)
        return pid

    def kill_all(self) -> None:
        """Kill the host's processes, including etcd."""
        for program in (self.exporter, self.service):
            if program is not None:
                program.kill()

    def stop(self) -> None:
        """Stop the host's processes gracefully."""
        for program in (self.exporter, self.service):
            if program is not None:
                program.stop()


def cli_json(host: ClusterHost, *arguments: str, run: Callable[..., Outcome] = run_cli) -> dict[str, Any]:
    """Run clustercli against a host, assert success, and return its JSON output.

    Pass `run=run_program` if other threads or tasks write to stdout.
    """
    outcome = run("--host", host.cli_target, "--output", "json", *arguments)
    assert outcome.returncode == 0, f"{arguments}: {outcome.stderr}\n{host.running.tail()}"
    return dict(json.loads(outcome.stdout))


def get_cluster(host: ClusterHost) -> dict[str, Any]:
    """Return the JSON output of get_cluster through a direct RPC, for polling. Raises CallError."""
    response = _call(host, "get_cluster", lambda stub: stub.GetCluster, cluster_pb2.GetClusterRequest())
    return render_cluster.cluster_document(response)


def get_cards(host: ClusterHost) -> dict[str, Any]:
    """Like `get_cluster`, for `clustercli cards`."""
    request = cluster_pb2.ListCardsRequest()
    response = _call(host, "cards", lambda stub: stub.ListCards, request, OperatorServiceStub)
    return to_document(response)


def get_events(host: ClusterHost) -> dict[str, Any]:
    """Like `get_cluster`, for `clustercli events`."""
    request = cluster_pb2.ListEventsRequest()
    response = _call(host, "events", lambda stub: stub.ListEvents, request, OperatorServiceStub)
    return to_document(response)


def get_alarms(host: ClusterHost) -> set[tuple[str, str]]:
    """Return the name and subject of each active alarm. Raises CallError."""
    request = cluster_pb2.ListAlarmsRequest()
    response = _call(host, "alarms", lambda stub: stub.ListAlarms, request, OperatorServiceStub)
    return {(alarm.name, alarm.subject) for alarm in response.alarms}


def get_members(host: ClusterHost) -> dict[str, Any]:
    """Like `get_cluster`, for `clustercli get_members`."""
    response = _call(host, "get_members", lambda stub: stub.GetMembers, cluster_pb2.GetMembersRequest())
    return render_cluster.members_document(response)


def _call(
    host: ClusterHost, action: str, method: Any, request: Any, service: Any = ClusterServiceStub
) -> Any:
    return call_cluster(Target(host.cli_target), 10.0, action, method, request, service)


def cards_of(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Cards of a get_cluster document by serial."""
    return {card["xdp_serial"]: card for host in document["hosts"] for card in host["cards"]}


@contextlib.contextmanager
def cluster_hosts(
    directory: Path, net: LoopbackNet, count: int, *, secure: bool = False, **settings: str
) -> Iterator[list[ClusterHost]]:
    """Start `count` hosts that are not yet in a cluster. Host n lists the card xdp<n>."""
    hosts = [
        ClusterHost(f"host-{n}", net.host(n), directory / f"host-{n}", secure=secure)
        for n in range(1, count + 1)
    ]
    try:
        for number, host in enumerate(hosts, start=1):
            host.set_cards(card(number))
            host.configure(**settings)
        _each(hosts, ClusterHost.start)
        yield hosts
    finally:
        for host in hosts:
            host.kill_all()


def _each(hosts: list[ClusterHost], work: Callable[[ClusterHost], None]) -> None:
    """Run `work` on all hosts concurrently and propagate the first error."""
    with ThreadPoolExecutor(len(hosts)) as pool:
        list(pool.map(work, hosts))


def join_all(hosts: list[ClusterHost]) -> None:
    """Join the hosts into one cluster, and wait until it has the expected number of etcd voters."""
    cli_json(hosts[0], "create_cluster", "--name", "kv-cache")
    for host in hosts[1:]:
        token = ("--token", cli_json(hosts[0], "pki", "token")["token"]) if host.secure else ()
        cli_json(host, "add_node", "-n", hosts[0].api, *token)
    voters = len(hosts) if len(hosts) % 2 else len(hosts) - 1
    wait_voters(hosts[0], voters)


def wait_voters(host: ClusterHost, voters: int, seconds: float = 60.0) -> dict[str, Any]:
    """Wait for this many voters with all members started, and return the member list."""

    def settled() -> dict[str, Any] | None:
        try:
            document = get_members(host)
        except CallError:
            return None
        members = document["members"]
        matches = sum(not member["learner"] for member in members) == voters
        return document if matches and all(member["started"] for member in members) else None

    return wait_until(settled, f"{voters} voters", seconds, every=0.1)


def wait_quorum(host: ClusterHost, voters: int) -> dict[str, Any]:
    """Wait for `voters` voters, and return the get_cluster output, which must show full fault tolerance."""
    wait_voters(host, voters)
    cluster = get_cluster(host)
    assert cluster["etcd_quorum"] == {"members": voters, "tolerated_failures": (voters - 1) // 2}
    return cluster


def wait_leader(hosts: list[ClusterHost], via: ClusterHost | None = None) -> ClusterHost:
    """Wait until `via`, by default the first host, reports a leader, and return the leader."""

    def leader() -> ClusterHost | None:
        try:
            name = get_cluster(via or hosts[0])["leader"]
        except CallError:
            return None
        return next((host for host in hosts if host.name == name), None)

    return wait_until(leader, "one of the hosts leads", 60.0, every=0.1)


def wait_cycles(hosts: Sequence[ClusterHost], count: int) -> list[str]:
    """Wait for `count` more leader cycles, on whichever hosts lead, and return their summaries."""
    mark = mark_logs()

    def probe() -> list[str] | None:
        summaries = [event["summary"] for host in hosts for event in host.running.events("cycle", after=mark)]
        leading = [summary for summary in summaries if summary.startswith("leading")]
        return leading if len(leading) >= count else None

    return wait_until(probe, f"{count} more leader cycles")


def _fast_etcd(directory: Path) -> Path:
    """Create an etcd wrapper that disables fsync, so that a slow disk cannot trigger elections."""
    wrapper = directory / "etcd-fast"
    wrapper.write_text(f'#!/bin/sh\nexec {find_etcd().path} --unsafe-no-fsync "$@"\n')
    wrapper.chmod(0o755)
    return wrapper
