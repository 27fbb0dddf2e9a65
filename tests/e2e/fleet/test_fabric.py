"""Fabric and weights commands of clustercli, against real agents with fake adapters."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
import pytest_asyncio
import structlog

from controlplane.security.pki import Role
from tests.support import perftest
from tests.support.addresses import LoopbackNet
from tests.support.agents import agent, write_config
from tests.support.cli import Outcome, run_cli
from tests.support.etcd import EtcdCluster
from tests.support.fleet import FAST, FleetHost, leading
from tests.support.sysfs import infiniband, write_tree
from tests.support.waiting import eventually

pytestmark = pytest.mark.programs("/usr/bin/setpriv", "/usr/bin/iperf3")


@dataclass
class FleetFixture:
    """A leader and its agents. Fake programs go in `tools`, which is the whole PATH."""

    folder: Path
    host: FleetHost
    net: LoopbackNet
    stack: AsyncExitStack
    tools: Path

    async def node(self, name: str, number: int, populate: Callable[[Path], None], **keys: Any) -> None:
        sys_root = self.folder / name / "sys"
        sys_root.mkdir(parents=True)
        populate(sys_root)
        address = self.net.host(number)
        config = write_config(
            self.folder / name, name, self.host.api, address=address, sys_root=str(sys_root), **keys
        )
        await self.stack.enter_async_context(agent(config))
        nodes = self.host.term.inventory.nodes
        await eventually(lambda: name in nodes and nodes[name].facts is not None, f"{name} is known", 30)

    async def cli(self, *arguments: str) -> Outcome:
        files = self.host.authority.once(Role.ADMIN, "olga")
        tls_options = ("--ca", str(files.ca), "--cert", str(files.certificate), "--key", str(files.key))
        return await asyncio.to_thread(run_cli, "--host", self.host.api, *tls_options, *arguments)

    async def document(self, *arguments: str) -> tuple[dict[str, Any], Outcome]:
        outcome = await self.cli("--output", "json", *arguments)
        return json.loads(outcome.stdout), outcome


@pytest_asyncio.fixture
async def fleet(
    etcd: EtcdCluster, tmp_path: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[FleetFixture]:
    tools = tmp_path / "tools"
    tools.mkdir()
    for program in ("/usr/bin/setpriv", "/usr/bin/iperf3"):
        (tools / Path(program).name).symlink_to(program)
    (tools / "python3").symlink_to(sys.executable)
    monkeypatch.setenv("PATH", str(tools))  # hides a real ib_write_bw
    # The service runs in this process. Keep its log out of clustercli's captured stdout.
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    async with leading(etcd, timeouts=FAST) as host, AsyncExitStack() as stack:
        yield FleetFixture(tmp_path, host, loopback_net, stack, tools)
    structlog.reset_defaults()


def two_rails(sys_root: Path) -> None:
    for hca in ("mlx5_0", "mlx5_1"):
        infiniband(sys_root, hca)


async def test_installs_perftest_and_grades_rails(fleet: FleetFixture) -> None:
    install = ["/bin/ln", "-s", perftest.__file__, str(fleet.tools / "ib_write_bw")]

    def client(sys_root: Path) -> None:
        two_rails(sys_root)
        infiniband(sys_root, "mlx5_2", state="1: DOWN")
        infiniband(sys_root, "mlx5_10", rate="400 Gb/sec (4X NDR)")

    def server(sys_root: Path) -> None:
        two_rails(sys_root)
        infiniband(sys_root, "mlx5_2")
        infiniband(sys_root, "mlx5_10")

    await fleet.node("gpu-1", 1, client, perftest_install=install)
    await fleet.node("gpu-2", 2, server, perftest_install=install)
    document, outcome = await fleet.document("fleet", "fabrics", "test", "gpu-1", "gpu-2", "--seconds", "1")
    assert outcome.returncode == 1
    rails = {rail["server_hca"]: rail for rail in document["rails"]}
    assert list(rails) == ["mlx5_0", "mlx5_1", "mlx5_10", "mlx5_2"]
    good, bad = rails["mlx5_0"], rails["mlx5_1"]
    assert (good["client_hca"], good["average_gbps"], good["rate_gbps"]) == ("mlx5_0", 392.11, 400)
    assert (good["grade"], good["gid_index"], good["share"]) == ("good", -1, pytest.approx(0.98, abs=0.01))
    assert (bad["grade"], bad["error"]) == ("bad", "")
    assert rails["mlx5_10"]["grade"] == "good"
    lone = "mlx5_2/1 of gpu-2 has no counterpart on gpu-1, where mlx5_2/1 is DOWN"
    assert (rails["mlx5_2"]["error"], rails["mlx5_2"]["grade"]) == (lone, "unspecified")
    assert "rail 2 of 4: mlx5_1/1 → mlx5_1/1 on ib-fe80000000000000" in outcome.stderr
    assert "bad: 251.7 Gb/s, 63 % of 400 Gb/s" in outcome.stderr
    text_result = await fleet.cli("fabric-test", "gpu-1", "gpu-2", "--seconds", "1")
    assert "gpu-1 to gpu-2, 1 s each" in text_result.stdout
    assert lone in text_result.stdout


async def test_perftest_failure_affects_only_its_rail(fleet: FleetFixture) -> None:
    def rails(sys_root: Path) -> None:
        for hca in ("bad_0", "mlx5_0"):
            infiniband(sys_root, hca)

    for number, name in enumerate(("gpu-1", "gpu-2"), start=1):
        await fleet.node(name, number, rails)
    document, outcome = await fleet.document("fleet", "fabrics", "test", "gpu-1", "gpu-2", "--seconds", "1")
    assert outcome.returncode == 1
    assert {rail["error"] for rail in document["rails"]} == {
        "node gpu-2 could not start the test server: ib_write_bw is not installed on this node: "
        "install the package perftest, or set perftest_install"
    }
    (fleet.tools / "ib_write_bw").symlink_to(perftest.__file__)
    document, _ = await fleet.document("fleet", "fabrics", "test", "gpu-1", "gpu-2", "--seconds", "1")
    failed, good = document["rails"]
    assert "Couldn't initialize ROCE device bad_0" in failed["error"]
    assert good["grade"] == "good"


async def test_without_adapters_the_network_is_tested_over_tcp(fleet: FleetFixture) -> None:
    for number, name in enumerate(("a", "b"), start=1):
        await fleet.node(name, number, lambda root: None)
    refused = await fleet.cli("fleet", "fabrics", "test", "a", "b")
    assert refused.returncode == 1
    assert "share no fabric with active adapters (a is on none; b is on none)" in refused.stderr
    document, outcome = await fleet.document("fleet", "fabrics", "test", "a", "b", "--tcp", "--seconds", "1")
    assert outcome.returncode == 0, outcome.stderr
    [rail] = document["rails"]
    assert (rail["grade"], rail["error"], rail["rate_gbps"]) == ("unspecified", "", 0)
    assert rail["average_gbps"] > 0.01
    for arguments, problem in (
        (("a", "a"), "'a' is both client and server"),
        (("a", "nobody"), "there is no node 'nobody'"),
    ):
        outcome = await fleet.cli("fleet", "fabrics", "test", *arguments)
        assert (outcome.returncode, problem in outcome.stderr) == (1, True), outcome.stderr


async def test_failed_scan_is_a_problem(fleet: FleetFixture) -> None:
    tool = fleet.tools / "ibnetdiscover"
    tool.write_text("#!/bin/sh\necho no permission; exit 3\n")
    tool.chmod(0o755)
    await fleet.node("gpu-1", 1, two_rails)
    failed = await fleet.cli("fleet", "fabrics", "scan")
    assert (failed.returncode, "exited with code 3: no permission" in failed.stdout) == (1, True)
    wrong = await fleet.cli("fleet", "fabrics", "scan", "gpu-1", "mlx5_9")
    assert (wrong.returncode, "no adapter 'mlx5_9'" in wrong.stderr) == (1, True)
    assert (await fleet.cli("fleet", "fabrics", "scan", "gpu-1", "mlx5_1/x")).returncode == 2
    assert "there is no fabric 'x'" in (await fleet.cli("fleet", "fabrics", "show", "x")).stderr


async def test_matrix_continues_past_a_node_that_cannot_be_tested(fleet: FleetFixture) -> None:
    (fleet.tools / "ib_write_bw").symlink_to(perftest.__file__)
    await fleet.node("a", 1, lambda root: None)
    await fleet.node("b", 2, two_rails, fabrics={"fast": ["mlx5_0"]})
    await fleet.node("c", 3, two_rails, fabrics={"fast": ["mlx5_0"]})
    outcome = await fleet.cli("fleet", "fabrics", "test", "--all")
    assert outcome.returncode == 1
    rows = {" ".join(line.split()) for line in outcome.stdout.splitlines()}
    assert {"a - failed failed", "b failed - 251.7 bad", "c failed 251.7 bad -"} <= rows
    assert "b to c: mlx5_1/1 → mlx5_1/1" in outcome.stdout
    document, outcome = await fleet.document("fleet", "fabrics", "test", "--all", "--fabric", "fast")
    assert (outcome.returncode, document["nodes"], len(document["pairs"])) == (0, ["b", "c"], 2)
    for arguments in (("--all", "a"), ("a",), ()):
        assert (await fleet.cli("fleet", "fabrics", "test", *arguments)).returncode == 2


def iperf_processes() -> list[psutil.Process]:
    processes = psutil.process_iter(["name", "ppid"])
    return [one for one in processes if one.info == {"name": "iperf3", "ppid": os.getpid()}]


@pytest.mark.parametrize("victim", ["--client", "--server"])
async def test_killing_one_side_stops_the_other(fleet: FleetFixture, victim: str) -> None:
    for number, name in enumerate(("a", "b"), start=1):
        await fleet.node(name, number, lambda root: None)
    test = asyncio.create_task(fleet.cli("fleet", "fabrics", "test", "a", "b", "--tcp", "--seconds", "600"))
    await eventually(lambda: len(iperf_processes()) == 2, "both sides run")
    survivor, killed = sorted(iperf_processes(), key=lambda process: victim in process.cmdline())
    survivor.suspend()  # so that it cannot exit by itself
    killed.kill()
    outcome = await test
    assert (outcome.returncode, "iperf3 was killed by signal 9" in outcome.stdout) == (1, True)
    await eventually(lambda: not iperf_processes(), "the other side is stopped")


async def test_roce_port_changes_are_events_and_problems(fleet: FleetFixture) -> None:
    def roce(mtu: int, sys_root: Path) -> None:
        infiniband(sys_root, "mlx5_0", link_layer="Ethernet")
        write_tree(sys_root, {f"{port}/gid_attrs/ndevs/0": "lo", "class/net/lo/mtu": str(mtu)})

    port = "class/infiniband/mlx5_0/ports/1"
    await fleet.node("a", 1, partial(roce, 9000))
    await fleet.node("b", 2, partial(roce, 1500))
    for name, text, event in (("rate", "100 Gb/sec (1X NDR)", "ACTIVE at 100"), ("state", "1: DOWN", "DOWN")):
        fleet.host.events.clear()
        write_tree(fleet.folder, {name: text}).joinpath(name).replace(fleet.folder / "a/sys" / port / name)
        await eventually(lambda: bool(fleet.host.events), "the change is reported")
        assert " ".join(fleet.host.events[0]).startswith(f"fabric a port mlx5_0/1 is {event}")
    [fabric] = (await fleet.document("fleet", "fabrics"))[0]["fabrics"]
    assert (fabric["name"], fabric["node_ids"]) == ("roce-127.0.0.0/8", ["a", "b"])
    assert fabric["problems"] == [
        "a mlx5_0/1 is DOWN",
        "b mlx5_0/1 has MTU 1500, while other ports have 9000",
    ]


async def test_port_rate_drops_to_zero_when_idle(fleet: FleetFixture) -> None:
    await fleet.node("gpu-1", 1, two_rails)
    counter = fleet.folder / "gpu-1/sys/class/infiniband/mlx5_0/ports/1/counters/port_xmit_data"
    node = fleet.host.term.inventory.nodes["gpu-1"]

    def rate() -> float:
        assert node.facts is not None
        found = node.facts.rates.get(("mlx5_0", 1))
        return found.transmit if found is not None else 0.0

    sent = itertools.count(50_000_000, 1000)

    def flows() -> bool:
        counter.write_text(str(next(sent)))
        return rate() > 0

    await eventually(flows, "there is a rate", 30)
    await eventually(lambda: rate() == 0, "the rate is zero", 30)


async def test_weights_and_forget_node_commands(fleet: FleetFixture) -> None:
    root = fleet.folder / "weights"
    (root / "old").mkdir(parents=True)
    (root / "old" / "f").write_bytes(b"z" * 8192)
    await fleet.node("gpu-1", 1, two_rails, weight_roots=[{"path": str(root)}])
    document, _ = await fleet.document("fleet", "nodes", "weights", "gpu-1")
    assert [(one["path"], one["size_bytes"]) for one in document["weights"]] == [(str(root / "old"), 8192)]
    assert "8.2 kB" in (await fleet.cli("fleet", "nodes", "weights", "gpu-1")).stdout
    kept = await fleet.cli(
        "fleet", "nodes", "weights", "gpu-1", "--remove", str(root / "old"), "--remove", "/etc/passwd"
    )
    assert kept.returncode == 1
    assert f"removed {root / 'old'}" in kept.stdout
    assert "kept /etc/passwd: it is outside this node's weight roots" in kept.stdout
    assert not (root / "old").exists()
    refused = await fleet.cli("fleet", "nodes", "forget", "gpu-1")
    assert (refused.returncode, "stop its akv-agent first" in refused.stderr) == (1, True)
    await fleet.stack.aclose()
    connections = fleet.host.term.connections
    await eventually(lambda: not connections.is_open("gpu-1"), "the agent disconnects", 30)
    assert "Node gpu-1 is forgotten" in (await fleet.cli("fleet", "nodes", "forget", "gpu-1")).stdout
    assert fleet.host.term.inventory.nodes == {}
