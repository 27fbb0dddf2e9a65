"""`akv serve` when it, its processes or its drives go away, and under a memory limit."""

from __future__ import annotations

import os
import signal
from contextlib import closing, suppress
from pathlib import Path

import akv_client
import psutil
import pytest

from akv.cli.local.gateway import GatewayMonitor
from akv.cli.local.process import suspend
from akv.v1 import cluster_pb2
from clustercli.session import Output, Session
from clustercli.target import Target
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, processes_using, start_akv
from tests.support.blocks import MIB, random_keys
from tests.support.memory_cgroup import memory_cgroup
from tests.support.procs import START, Program, python_module, wait_until
from tests.support.releases import later_release
from tests.support.server_drives import drive_file
from tests.support.softcard import Card


def wait_hit(directory: Path) -> None:
    with akv_client.connect(str(directory / "gateway.sock"), namespace="test") as client:
        wait_until(lambda: client.match_prefix(["key"]), "the block is found", START_TIMEOUT)


def alarm_texts(directory: Path) -> str:
    session = Session(Target(f"unix:{directory}/server.sock"), Output.JSON, START_TIMEOUT)
    return " ".join(alarm.text for alarm in session.call("alarms", cluster_pb2.ListAlarmsRequest()).alarms)


def arguments(process: psutil.Process) -> list[str]:
    with suppress(psutil.NoSuchProcess):  # The server also runs short commands.
        return process.cmdline()
    return []


@pytest.mark.gate
def test_recovers_from_killed_processes_and_a_missing_drive(short_path: Path) -> None:
    first, second = drive_file(short_path / "first"), drive_file(short_path / "second")
    socket = str(short_path / "gateway.sock")
    with start_akv(
        "serve", "--dir", short_path, "--capacity", "16M", "--drives-per-card=1", first, second
    ) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with akv_client.connect(socket, namespace="test", strict=True, timeout=60) as client:
            assert client.put(["key"], [b"value"]) == [akv_client.Status.OK]
        children = psutil.Process(server.pid).children()
        for child in children:
            with suppress(psutil.NoSuchProcess):  # The server also runs short commands.
                child.kill()
        wait_until(lambda: not any(child.is_running() for child in children), "the children are reaped")
        wait_hit(short_path)

        os.kill(server.pid, signal.SIGKILL)
        wait_until(lambda: not processes_using(short_path), "the children exit with their parent")

    hidden = second.rename(short_path / "hidden")
    with start_akv("serve", "--dir", short_path) as server:
        assert str(second) in server.wait_line("NOT SERVING", START_TIMEOUT, after=START)
        wait_until(lambda: "missing" in alarm_texts(short_path), "an alarm names the missing drive")
        assert not second.exists()
        hidden.rename(second)
        wait_until(lambda: not alarm_texts(short_path), "the card returns", START_TIMEOUT, every=0.5)
        wait_hit(short_path)


def test_alarms_name_a_client_of_a_later_release(short_path: Path, tmp_path: Path) -> None:
    later = later_release(tmp_path, 1)
    with start_akv(
        "serve", "--dir", short_path, "--capacity", "16M", drive_file(short_path / "drive")
    ) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        assert later.use_client(short_path / "gateway.sock", "block")["hits"] == []
        wait_until(lambda: f"the client is akv {later.series} " in alarm_texts(short_path), "the alarm")


@pytest.mark.gate
def test_an_impostor_on_a_restarting_cards_port_gets_no_block(
    short_path: Path, loopback_net: LoopbackNet
) -> None:
    """Threat model: a local user cannot impersonate a card on the card's port. This applies to every NVMe
    queue, and to a gateway that runs from its saved slot plan.
    """
    # A port that the server chooses itself stays reserved, so give the card a fixed port.
    options = ("--dir", short_path, "--capacity=16M", "--card-address", loopback_net.host(1))
    with (
        start_akv("serve", *options, drive_file(short_path / "drive")) as server,
        closing(GatewayMonitor(short_path)) as gateway,
    ):
        server.wait_line("Ready", START_TIMEOUT, after=START)
        [slot] = gateway.plan().slots
        serial, nqn, [path] = slot.card.serial, slot.card.nqn, slot.card.paths
        supervisor = psutil.Process(server.pid)
        [card] = [child for child in supervisor.children() if any(nqn in word for word in arguments(child))]
        suspend(server.pid)  # lets the impostor win the race for the port
        try:
            card.kill()
            wait_until(lambda: card.status() == psutil.STATUS_ZOMBIE and card.num_threads() == 1, "its exit")
            impostor = Card(
                short_path / "impostor", path.traddr, port=int(path.trsvcid), serial=serial, nqn=nqn
            )
        finally:
            supervisor.resume()
        with impostor, akv_client.connect(str(gateway.socket), namespace="test") as client:
            wait_until(lambda: gateway.status().cards[0].fault == "auth-failed", "the refusal")
            assert client.put(["key"], [b"value"]) != [akv_client.Status.OK]
            assert impostor.stats()["keys"] == 0
            wait_until(lambda: "in use" in alarm_texts(short_path), "an alarm about the port", START_TIMEOUT)
        wait_until(gateway.active_cards, "the card returns", START_TIMEOUT)


@pytest.mark.root
def test_processes_share_a_tight_memory_limit(short_path: Path) -> None:
    drives = [str(drive_file(short_path / name)) for name in ("first", "second")]
    serve = python_module("akv.cli", "serve", "--dir", str(short_path), "--capacity=256M", *drives)
    serve.append("--drives-per-card=1")
    keys = random_keys(4)
    value = os.urandom(16 * MIB)
    buffers = [bytearray(len(value)) for _ in keys]
    with memory_cgroup(780 * MIB) as limited:
        with Program([*limited, *serve], name="akv") as server:
            server.wait_line("Ready", START_TIMEOUT, after=START)
            socket = str(short_path / "gateway.sock")
            with akv_client.connect(socket, namespace="test", strict=True, timeout=60) as client:
                assert set(client.put(keys, [value] * len(keys))) == {akv_client.Status.OK}
                client.get(keys, buffers)
        wait_until(lambda: not processes_using(short_path), "the cgroup is empty")
    assert all(buffer == value for buffer in buffers)
