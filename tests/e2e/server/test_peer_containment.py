"""A server that is new, damaged, broken or slow neither stops its peers nor empties their caches."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from controlplane.base.files import write_atomically
from controlplane.base.programs import find_program
from dataplane.saved_generations import GENERATIONS_FILE, GenerationsFile
from tests.hosts import namespace_skip_reason
from tests.support.akv_command import START_TIMEOUT, run_akv
from tests.support.broken_peer import answer_fields
from tests.support.peers import NAMESPACE, PeerGroup, PeerServer, peer_group
from tests.support.procs import Program, python_module, wait_until

pytestmark = [pytest.mark.root, pytest.mark.unavailable(namespace_skip_reason())]

CAPACITY = "--capacity=256M"
MAX_SAVED_BYTES = 2 << 20


def notes(server: PeerServer) -> set[str]:
    return {check["name"] for check in server.status()["checks"] if check["result"] == "warning"}


def clear(server: PeerServer, namespace: str = NAMESPACE) -> None:
    assert server.akv("namespace", "clear", namespace)[0] == 0


def saved_clears(server: PeerServer) -> Path:
    return server.directory / "server" / GENERATIONS_FILE


def kill_dataplane(server: PeerServer) -> None:
    children = psutil.Process(server.program.pid).children()
    [dataplane] = (child for child in children if "dataplane" in child.cmdline())
    dataplane.send_signal(signal.SIGKILL)


@contextmanager
def broken_peer(group: PeerGroup, server: PeerServer, **changes: Any) -> Iterator[Callable[..., None]]:
    """Answer in place of the stopped `server`. Yields a function that sets other fields of the answer."""
    file = server.directory.with_suffix(".answer")

    def answer_with(**changes: Any) -> None:
        write_atomically(file, json.dumps(answer_fields(**changes)), 0o600, durable=False)

    answer_with(**changes)
    command = python_module("tests.support.broken_peer", group.options[-1], file)
    with Program(server.host.command(command), name="broken"):
        yield answer_with


@pytest.mark.gate
def test_a_newcomer_gives_up_its_clear_and_its_blocks(short_path: Path) -> None:
    """Threat model: if it is unmodified, a peer cannot empty the others' caches by joining, or by losing its
    clears.
    """
    with peer_group(short_path, 2) as group:
        member, newcomer = group.servers
        member.start(*group.options, CAPACITY)
        kept = member.store()
        newcomer.start(CAPACITY)
        cleared = newcomer.store()
        clear(newcomer)
        newcomer.stop()

        newcomer.start_discarding(*group.options)
        assert newcomer.restore(cleared) == 0
        group.wait_connected()
        newcomer.wait_restored(kept)
        assert member.restore(kept) == kept.blocks
        assert member.restore(cleared) == newcomer.restore(cleared) == 0
        assert "clears-given-up" in notes(newcomer) - notes(member)


def test_damaged_clears_cost_only_their_server_its_blocks(short_path: Path) -> None:
    """Threat model: if it is unmodified, a peer cannot empty the others' caches by joining, or by losing its
    clears.
    """
    with peer_group(short_path, 2) as group:
        first, damaged = group.servers
        group.start(CAPACITY)
        cleared = [server.store() for server in group.servers]
        clear(damaged)
        kept = {namespace: first.store(namespace) for namespace in (NAMESPACE, "never cleared")}
        lost = damaged.store()

        saved_clears(damaged).write_text("damaged")
        kill_dataplane(damaged)
        damaged.wait_alarm("clears-lost")
        assert [damaged.restore(chat) for chat in cleared] == [0, 0]
        damaged.stop()
        saved_clears(damaged).write_text("damaged again")

        damaged.start(*group.options)
        assert "clears-given-up" in notes(damaged)
        group.wait_connected()
        for server in group.servers:
            for namespace, chat in kept.items():
                server.wait_restored(chat, namespace)
            assert [server.restore(chat) for chat in (*cleared, lost)] == [0, 0, 0]

        stored_since = damaged.store()
        damaged.stop()
        damaged.start(*group.options)
        damaged.wait_restored(stored_since)


def test_a_prune_of_all_peers_forgets_their_clears_and_revives_no_block(short_path: Path) -> None:
    with peer_group(short_path, 2) as group:
        first, second = group.servers
        group.start(CAPACITY)
        cleared = first.store()
        clear(first)
        stored_since = first.store()
        assert run_akv("namespace", "prune", "--yes", "--dir", first.directory) == 2, "the server runs"
        assert first.restore(stored_since) == stored_since.blocks

        for server in group.servers:
            server.stop()
        for server in group.servers:
            assert run_akv("namespace", "prune", "--yes", "--dir", server.directory) == 0
        group.start()
        for server in group.servers:
            assert GenerationsFile(server.directory / "server").read()[0].clears == {}
            assert server.restore(cleared) == server.restore(stored_since) == 0
        second.wait_restored(first.store())


def test_a_prune_of_a_single_server_revives_no_block(short_path: Path) -> None:
    with peer_group(short_path, 1) as group:
        [server] = group.servers
        server.start(CAPACITY)
        cleared = server.store()
        server.stop()
        assert run_akv("namespace", "prune", "--yes", "--dir", server.directory) == 0
        server.start()
        server.wait_restored(cleared)  # There was no clear to forget.

        clear(server)
        server.stop()
        assert run_akv("namespace", "prune", "--yes", "--dir", server.directory) == 0
        server.start()
        assert GenerationsFile(server.directory / "server").read()[0].clears == {}
        assert server.restore(cleared) == 0
        stored_since = server.store()
        server.stop()
        server.start()
        server.wait_restored(stored_since)


def test_drives_that_outlive_the_record_of_a_clear_start_empty_once_confirmed(short_path: Path) -> None:
    drive = short_path / "drive"
    drive.mkdir()
    with peer_group(short_path, 1) as group:
        [server] = group.servers

        def restart(*options: str, state: Path | None = None, discards: bool = False) -> None:
            """Restart the server with a copy of `state`, or else with a new directory."""
            server.stop()
            shutil.rmtree(server.directory)
            if state is not None:
                shutil.copytree(state, server.directory / "server")
            start = server.start_discarding if discards else server.start
            start(drive, CAPACITY, *options)

        server.start(drive, CAPACITY)
        never_cleared = server.store()
        restart()
        assert server.restore(never_cleared) == never_cleared.blocks

        server.store("other")
        clear(server, "other")
        old_copy = shutil.copytree(server.directory / "server", short_path / "old copy")
        restart(state=old_copy)
        assert server.restore(never_cleared) == never_cleared.blocks

        for state in (old_copy, None):
            cleared = server.store()
            clear(server)
            restart(*([] if state else group.options), state=state, discards=True)
            assert server.restore(cleared) == 0


def test_a_clear_reaches_a_peer_that_was_down_through_another_peer(short_path: Path) -> None:
    with peer_group(short_path, 3) as group:
        first, second, absent = group.servers
        group.start(CAPACITY)
        cleared = absent.store()
        kept = absent.store("never cleared")
        absent.stop()
        assert first.akv("namespace", "clear", NAMESPACE)[0] != 0
        shared = first.store()
        second.wait_copied(shared)
        first.stop()

        second.stop()
        second.start(*group.options, "--peers", "localhost")  # A longer list is still the same group.
        group.network.isolate(first.host)  # A peer that never answers must not hold up the clear.
        absent.start(*group.options)
        wait_until(lambda: absent.restore(cleared) == 0, "the clear", START_TIMEOUT)
        absent.wait_restored(shared)
        assert absent.restore(kept, "never cleared") == kept.blocks


def test_a_broken_answer_changes_nothing_but_the_alarms(short_path: Path) -> None:
    """Threat model: a peer cannot stop another server, displace that server's own cards or change its
    settings with an answer.
    """
    with peer_group(short_path, 2) as group:
        first, broken = group.servers
        first.start(*group.options, CAPACITY)
        chat = first.store()
        [own] = first.status()["cards"]
        path = {"transport": "tcp", "traddr": "127.0.0.1", "trsvcid": "4420"}
        card = {"serial": "A", "nqn": f"nqn.2026-01.example.akv:{own['serial'].lower()}", "paths": [path]}
        paths = [path, path | {"transport": "rdma"}]
        serials = ["../..", "null", "0660", '"{\\', *map(str, range(59))]
        answers = {
            "peer-invalid": [card | {"paths": [path, path | {"insecure_skip_verify": True}]}],
            "duplicate-serial": [card | {"serial": own["serial"]}],
            "card-unreachable": [card | {"serial": serial, "paths": paths} for serial in serials],
        }
        with broken_peer(group, broken) as answer_with:
            for state, cards in answers.items():
                answer_with(cards=cards)
                first.wait_peers({broken: state})
                first.wait_restored(chat)
                first.wait_restored(first.store())
            kill_dataplane(first)
            first.wait_peers({broken: "card-unreachable"})
            first.wait_restored(chat)
        assert '"insecure_skip_verify": true' not in (first.directory / "server/plan.json").read_text()


@pytest.mark.parametrize("field", ["clears", "relayed_clears"])
def test_sharing_and_clears_outlast_a_peer_that_invents_clears(short_path: Path, field: str) -> None:
    """Threat model: a peer cannot make another server save unbounded state, or block its clears with a flood
    of invented ones.
    """
    with peer_group(short_path, 3) as group:
        first, second, third = group.servers
        for server in (first, second):
            server.start(*group.options, CAPACITY)
        kept = first.store()
        cleared = first.store("cleared")
        with broken_peer(group, third, **{field: 1500}):
            first.wait_peers({second: "connected", third: "clears-refused"})
            second.wait_peers({first: "connected", third: "clears-refused"})
        first.wait_peers({second: "connected", third: "peer-down"})

        # The newcomer can learn of this clear only from `first`, among the invented clears.
        second.akv("namespace", "clear", "cleared")
        wait_until(lambda: first.restore(cleared, "cleared") == 0, "the clear", START_TIMEOUT)
        second.stop()
        third.start(*group.options, CAPACITY)
        third.wait_restored(kept)
        third.wait_restored(first.store("cleared"), "cleared")
        assert third.restore(cleared, "cleared") == 0

        second.start(*group.options)
        group.wait_connected()
        clear(third)
        for server in group.servers:
            assert server.restore(kept) == 0
            assert server.status()["health"] == "healthy"
            assert saved_clears(server).stat().st_size < MAX_SAVED_BYTES


def test_an_alarm_names_a_slow_peer_whose_chats_still_hit(short_path: Path) -> None:
    """Threat model: a peer cannot delay most lookups by more than 25 ms without an alarm, unless there are
    fewer than six lookups a minute.
    """
    with peer_group(short_path, 2) as group:
        first, slow = group.servers
        group.start(CAPACITY)
        moved = slow.store()

        def inject(*fault: str) -> None:
            command = [
                find_program("akv-softcard"),
                "ctl",
                f"--state-dir={slow.directory}/cards",
                "--id=xdp0",
            ]
            subprocess.run([*command, "fault", *fault], check=True, timeout=START_TIMEOUT)

        def state_after_a_lookup() -> str:
            with first.connect() as client:
                client.match_prefix(["unknown"])
            return str(first.status()["peers"][0]["state"])

        inject("exist", "delay", "ms=80")
        wait_until(lambda: state_after_a_lookup() == "peer-slow", "the alarm", START_TIMEOUT)
        first.wait_restored(moved)
        inject("clear")
        wait_until(lambda: state_after_a_lookup() == "connected", "the alarm's end", START_TIMEOUT)
