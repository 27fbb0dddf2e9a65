"""`fabrics test` and `doctor --node` through two agent processes, with real ib_write_bw and pyverbs."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest
import pytest_asyncio
import structlog

import controlplane.fleet.agent.main  # noqa: F401 - lets the host compile the agents' bytecode
from controlplane.fleet.agent.discovery.sysfs import read_number
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from tests.support.agents import agent_process
from tests.support.cli import run_cli
from tests.support.etcd import run_etcd
from tests.support.fleet import FleetHost, leading
from tests.support.procs import Program, wait_until
from tests.support.roce import restore_link

pytestmark = pytest.mark.asyncio(loop_scope="module")

PYVERBS = Path("/usr/lib/python3/dist-packages/pyverbs")
RECEIVED_PACKETS = Path("/sys/class/infiniband/rxe1/ports/1/hw_counters/rcvd_pkts")
SUBNET = "roce-192.0.2.0/24"
# Emulation is too slow to complete many of the default 1 MiB messages.
SMALL_MESSAGES = ("--message-bytes", "4096")


async def until(condition: Callable[[], object], what: str) -> None:
    await asyncio.to_thread(wait_until, condition, what, 300, every=1)


def perftests() -> list[psutil.Process]:
    processes = psutil.process_iter(["name", "status"])
    return [one for one in processes if one.info["name"] == "ib_write_bw" and one.info["status"] != "zombie"]


def set_link(*settings: str) -> None:
    subprocess.run(["ip", "link", "set", "roce1", *settings], check=True, timeout=60)


@dataclass
class Lab:
    """A leader, node `a` with rxe0 and node `b` with rxe1."""

    leader: FleetHost
    agents: list[Program]

    async def cli(self, *arguments: str) -> Any:
        outcome = await asyncio.to_thread(run_cli, "--host", self.leader.api, "--output", "json", *arguments)
        assert outcome.stdout, outcome.stderr
        return json.loads(outcome.stdout)

    async def interrupted_test(self, fault: Callable[[], object]) -> str:
        """Inject a fault while RDMA traffic flows. Return the error, once both sides have stopped."""
        before = read_number(RECEIVED_PACKETS)
        test = asyncio.create_task(
            self.cli("fleet", "fabrics", "test", "a", "b", "--seconds", "600", *SMALL_MESSAGES)
        )
        await until(lambda: test.done() or read_number(RECEIVED_PACKETS) > before + 100, "traffic flows")
        assert not test.done(), test.result()
        fault()
        [rail] = (await asyncio.wait_for(test, 120))["rails"]
        await until(lambda: not perftests(), "no ib_write_bw is left")
        return str(rail["error"])

    async def wait_ports(self, state: str) -> None:
        def reported() -> bool:
            latest = {node: text for _, node, text in self.leader.events}
            return all(f"/1 is {state}" in latest.get(node, "") for node in "ab")

        await until(reported, f"both ports are reported as {state}")


def start_agent(folder: Path, hca: str, leader: str) -> Program:
    """Start an agent that sees one of the guest's adapters, and Debian's pyverbs."""
    (folder / "sys/class/infiniband").mkdir(parents=True)
    for path in (f"sys/class/infiniband/{hca}", "sys/class/net", "sys/kernel"):
        (folder / path).symlink_to(f"/{path}")
    (folder / "pyverbs").symlink_to(PYVERBS)
    return agent_process(folder, leader, {"PYTHONPATH": str(folder)}, sys_root=str(folder / "sys"))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def lab(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Lab]:
    folder = tmp_path_factory.mktemp("fabric")
    # The leader runs in this process. Keep its log out of clustercli's captured stdout.
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    with ExitStack() as stack:
        stack.callback(structlog.reset_defaults)
        etcd = stack.enter_context(run_etcd(folder / "etcd"))
        async with leading(
            etcd, insecure=True, poll_seconds=1, timeouts=FleetTimeouts(heartbeat=3, suspect=100)
        ) as leader:
            agents = [
                stack.enter_context(start_agent(folder / node, hca, leader.api))
                for node, hca in (("a", "rxe0"), ("b", "rxe1"))
            ]
            nodes = leader.term.inventory.nodes
            await until(
                lambda: sum(bool(node.facts and node.facts.ports) for node in list(nodes.values())) == 2,
                "both agents report their ports",
            )
            yield Lab(leader, agents)


async def test_doctor_reads_the_port_through_pyverbs(lab: Lab) -> None:
    async def checks() -> dict[str, str]:
        return {
            one["name"]: f"{one['result']}: {one['text']}"
            for one in (await lab.cli("doctor", "--node", "b"))["checks"]
        }

    found = await checks()
    assert found["rdma rxe1/1"].startswith("ok: ACTIVE, RoCE v2 on 192.0.2.0/24")
    assert found["mtu rxe1/1"].startswith("ok: RDMA MTU 4096")
    assert found["verbs"].startswith("ok")
    set_link("mtu", "1500")
    try:
        assert (await checks())["mtu rxe1/1"].startswith("warning: RDMA MTU 1024")
    finally:
        set_link("mtu", "4200")


async def test_killed_client(lab: Lab) -> None:
    def kill_client() -> None:
        [client] = psutil.Process(lab.agents[0].pid).children()
        client.kill()

    error = await lab.interrupted_test(kill_client)
    assert "node a could not run the test: ib_write_bw was killed by signal 9" in error


async def test_dropped_link(lab: Lab) -> None:
    try:
        assert "went DOWN during the test" in await lab.interrupted_test(lambda: set_link("down"))
        await lab.wait_ports("DOWN")
        [fabric] = (await lab.cli("fleet", "fabrics"))["fabrics"]
        assert "b rxe1/1 is DOWN" in fabric["problems"]
    finally:
        restore_link()
    await lab.wait_ports("ACTIVE")


async def test_matrix_measures_both_directions(lab: Lab) -> None:
    matrix = await lab.cli(
        "fleet", "fabrics", "test", "--all", "--fabric", SUBNET, "--seconds", "4", *SMALL_MESSAGES
    )
    rails = [rail for pair in matrix["pairs"] for rail in pair["rails"]]
    assert [(rail["client_hca"], rail["server_hca"], rail["error"]) for rail in rails] == [
        ("rxe0", "rxe1", ""),
        ("rxe1", "rxe0", ""),
    ]
    for rail in rails:
        assert rail["average_gbps"] > 0
        assert "255:255:192:00:02:" in rail["output"]  # the IPv4-mapped GID


async def test_killed_client_agent(lab: Lab) -> None:
    assert "node a: its stream closed" in await lab.interrupted_test(lab.agents[0].kill)
