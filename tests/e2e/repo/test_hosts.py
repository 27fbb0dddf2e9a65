"""Partitions and cleanup of the network-namespace test hosts."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.fleet.agent.process_id import identify
from tests.hosts import HostNetwork, NetHost, host_network
from tests.support.netns_cluster.fixture import REQUIRES_NETNS
from tests.support.procs import START, Program, python_environment, wait_until

pytestmark = REQUIRES_NETNS

PORT, CONTROL_PORT = 4420, 2379
_LISTEN = """
import socket, sys
server = socket.create_server((sys.argv[1], int(sys.argv[2])))
print("listening", flush=True)
while True:
    server.accept()[0].close()
"""
_CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 0.5).close()"
_OWNER = """
import subprocess, time
from tests.hosts import HostNetwork
network = HostNetwork().__enter__()
host = network.add("a")
print("namespace", host.namespace, flush=True)
script = "echo sleeper $$; exec sleep 600 >&- 2>&-"
subprocess.Popen(["ip", "netns", "exec", host.namespace, "sh", "-c", script])
time.sleep(600)
"""


@pytest.fixture
def network() -> Iterator[HostNetwork]:
    with host_network() as created:
        yield created


def listen(host: NetHost, port: int) -> Program:
    program = Program(host.command([sys.executable, "-c", _LISTEN, host.address, str(port)]))
    program.wait_line("listening", after=START)
    return program


def reaches(source: NetHost, target: NetHost, port: int = PORT) -> bool:
    command = source.command([sys.executable, "-c", _CONNECT, target.address, str(port)])
    return subprocess.run(command, capture_output=True, timeout=20, check=False).returncode == 0


def wait_reaches(source: NetHost, target: NetHost, port: int = PORT) -> None:
    """Retry, because one connection attempt can time out on a loaded machine."""
    wait_until(lambda: reaches(source, target, port), f"{source.name} reaches {target.name}")


def test_partitions_block_traffic_until_healed(network: HostNetwork) -> None:
    a, b, c = (network.add(name) for name in "abc")
    with listen(b, PORT), listen(b, CONTROL_PORT), listen(c, PORT):
        wait_reaches(a, b)
        network.cut(a, b, control_only=True)
        wait_reaches(a, b)
        assert not reaches(a, b, CONTROL_PORT)
        network.cut(a, b)
        assert not reaches(a, b)
        wait_reaches(a, c)
        wait_reaches(c, b)
        network.heal()
        wait_reaches(a, b, CONTROL_PORT)
        network.cut_one_way(b, a)  # only the replies are dropped
        assert not reaches(a, b)
        network.heal()
        network.isolate(b)
        assert not reaches(c, b)


def test_hosts_are_unreachable_from_root_namespace(network: HostNetwork) -> None:
    host = network.add("a")
    with listen(host, PORT):
        command = [sys.executable, "-c", _CONNECT, host.address, str(PORT)]
        assert subprocess.run(command, capture_output=True, timeout=20, check=False).returncode != 0


def test_next_run_cleans_up_after_killed_run(tmp_path: Path) -> None:
    owner = Program([sys.executable, "-c", _OWNER], env=python_environment())
    namespace = owner.wait_line("namespace ", after=START).split()[1]
    sleeper = int(owner.wait_line("sleeper ", after=START).split()[1])
    assert Path("/run/netns", namespace).exists()
    owner.kill()  # from now on, a concurrent test may clean up first
    with host_network():
        assert not Path("/run/netns", namespace).exists()
        wait_until(lambda: identify(sleeper) is None, "its process has ended")


def test_close_kills_all_processes(network: HostNetwork) -> None:
    host = network.add("a")
    program = Program(host.command(["sh", "-c", "echo here; exec sleep 600"]))
    program.wait_line("here", after=START)
    network.close()
    assert program.wait_exit() == -9
    assert not Path("/run/netns", host.namespace).exists()
