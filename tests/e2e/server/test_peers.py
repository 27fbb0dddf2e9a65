"""`akv serve --peers` on hosts in network namespaces."""

from __future__ import annotations

import shutil
import socket
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.hosts import namespace_skip_reason
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, run_akv
from tests.support.guide import follow_guide, open_terminal
from tests.support.peers import NAMESPACE, Chat, PeerServer, new_secret, peer_group
from tests.support.procs import Program, python_module, wait_until

pytestmark = [pytest.mark.root, pytest.mark.unavailable(namespace_skip_reason())]

CAPACITY = "--capacity=256M"
STAND_INS = """
sudo() { "$@"; }
scp() { test -s "$2"; }
systemctl() { :; }
"""


@pytest.mark.gate
def test_two_servers_share_their_blocks_and_their_clears(short_path: Path) -> None:
    with peer_group(short_path, 2) as group:
        first, second = group.servers
        group.start(CAPACITY)
        chat = first.store()
        second.wait_copied(chat)
        _assert_gain_is_shown(chat, first, second)
        first.wait_restored(second.store())
        assert f"({second.host.address}): connected" in first.akv("status")[1]

        assert first.akv("namespace", "clear", NAMESPACE)[0] == 0
        assert first.restore(chat) == second.restore(chat) == 0
        first.wait_restored(second.store())


def _assert_gain_is_shown(chat: Chat, writer: PeerServer, reader: PeerServer) -> None:
    """`reader` has read and copied `chat`, and has had no other traffic."""
    size = chat.blocks * chat.block_bytes
    host = socket.gethostname()
    reader.wait_restored(chat)
    traffic = reader.status()["traffic"]
    assert traffic["total"]["written_bytes"] == size
    assert traffic["from_peers"] == {
        "read_bytes": size,
        "share": size / traffic["total"]["read_bytes"],
        "sources": [{"host": host, "address": writer.host.address, "read_bytes": size}],
    }
    assert f"{host} ({writer.host.address})" in reader.akv("stats")[1]
    wait_until(lambda: reader.metric("akv_peer_read_bytes_total", host=host) == size, "the metric", every=0.5)
    assert writer.status()["traffic"]["from_peers"]["read_bytes"] == 0


def test_guide(short_path: Path) -> None:
    """Runs docs/guide/peers.md on the first server. tests/systemd starts the unit with peers."""
    sections = {"guide/peers.md": ["Start the servers", "Check the peers", "Start it at boot"]}
    units = short_path / "etc"
    units.mkdir()
    replacements = {"/dev/nvme1n1 /dev/nvme2n1": CAPACITY, "/etc/akv": str(units)}
    varying = {
        r"\d+(\.\d+){3}": "ADDRESS",
        r"^Peer \S+ (.*connected), .*": r"Peer \1",
        r"^From peers: [\d.]+ .iB \([\d.]+%": "From peers: SIZE (SHARE",
        r"^  \S+ \(ADDRESS\): [\d.]+ .iB": "HOST (ADDRESS): SIZE",
    }
    with peer_group(short_path, 3) as group:
        first, second, third = group.servers
        environment = {"HOME": str(short_path), "AKV_DIR": str(first.directory)}
        with (
            follow_guide(sections, replace=replacements, varying=varying) as guide,
            open_terminal(short_path, first.host.command(["env"]), **environment) as server,
            open_terminal(short_path, (), **environment) as user,
        ):
            server.run(STAND_INS)
            # The page shows an alarm, with which `akv status` exits with 1.
            user.run(STAND_INS + 'akv() { ! command akv "$@"; }')
            guide.run(server)
            guide.start(server)
            second.start(*group.options, CAPACITY, "--secret", short_path / "akv.secret")
            third.start(*group.options, CAPACITY)
            first.wait_restored(second.store())
            guide.poll(user)
            guide.run(user)


def test_a_namespace_with_a_secret_is_shared_only_with_its_clients(short_path: Path) -> None:
    secret = bytes.fromhex(new_secret(short_path / "default.secret").read_text())
    namespaces = short_path / "namespaces.yaml"
    namespaces.touch(0o600)
    namespaces.write_text(f"default: '{secret.hex()}'\n")
    chat = Chat()
    with peer_group(short_path, 2) as group:
        writer, reader = group.servers
        group.start(CAPACITY, "--namespace-secrets", str(namespaces))
        with writer.connect("default", secret) as client:
            chat.store(client)
        with reader.connect("default", secret) as client:
            wait_until(lambda: chat.restore(client) == chat.blocks, "a full hit")
        with reader.connect("default") as client:
            assert chat.restore(client) == 0


def test_turning_sharing_on_and_off_keeps_blocks_and_clears(short_path: Path) -> None:
    with peer_group(short_path, 2) as group:
        first, second = group.servers
        first.start(CAPACITY)
        kept = first.store()
        first.stop()

        group.start(CAPACITY)
        second.wait_restored(kept)
        cleared = second.store("cleared")
        assert first.akv("namespace", "clear", "cleared")[0] == 0
        assert first.restore(cleared, "cleared") == second.restore(cleared, "cleared") == 0
        shared = second.store("cleared")
        first.wait_restored(shared, "cleared")

        second.stop()
        first.wait_peers({second: "peer-down"})
        assert first.akv("namespace", "clear", "unconfirmed")[0] != 0
        second.start()
        assert second.restore(shared, "cleared") == shared.blocks
        assert second.restore(cleared, "cleared") == 0


@pytest.mark.gate
def test_a_server_without_drives_may_start_first_and_without_dns(short_path: Path) -> None:
    with peer_group(short_path, 2) as group:
        first, second = group.servers
        group.break_dns()
        first.start(*group.options, "--no-drives")
        assert first.akv("namespace", "clear", NAMESPACE)[0] != 0
        group.publish_names()
        first.wait_peers({second: "peer-down"})
        second.start(*group.options, CAPACITY)
        group.wait_connected()
        second.wait_restored(first.store())
        first.wait_restored(second.store())


def test_status_names_each_mistake(short_path: Path) -> None:
    with peer_group(short_path, 2) as group:
        first, second = group.servers
        first.start(*group.options, CAPACITY)
        second.start(*group.options, CAPACITY, "--secret", new_secret(short_path / "other"))
        first.wait_peers({second: "wrong-secret"})
        assert second.restore(first.store()) == 0
        second.stop()

        second.host.nft("add rule inet akv input iifname eth0 tcp dport 4420 drop")
        second.start(*group.options)
        first.wait_peers({second: "card-unreachable"})
        assert f"{second.host.address}:4420" in first.akv("status")[1]
        second.stop()
        second.host.nft("flush chain inet akv input")

        for name in ("akv.card", "drives.json"):
            shutil.copy(first.directory / name, second.directory)
        second.start(*group.options)
        first.wait_peers({second: "duplicate-serial"})
        first.wait_restored(first.store())

        second.stop()
        assert run_akv("remove", "--yes", "--dir", second.directory) == 0  # The alarm names this fix.
        second.start(*group.options, CAPACITY)
        first.wait_restored(second.store())


def test_both_servers_report_a_list_that_omits_a_peer(short_path: Path) -> None:
    with peer_group(short_path, 2) as group:
        first, omitted = group.servers
        first.start("--peers", first.host.name, *group.options[2:], CAPACITY)
        omitted.start(*group.options, CAPACITY)
        assert first.wait_alarm("peer-unlisted")["subject"] == omitted.host.address
        omitted.wait_peers({first: "peer-unlisted"})
        first.stop()
        first.start(*group.options)
        group.wait_connected()
        assert first.status()["health"] == "healthy"


def test_cards_may_listen_on_another_network_than_the_names(short_path: Path) -> None:
    fast = LoopbackNet.pick()
    with peer_group(short_path, 2) as group:
        first, second = group.servers
        too_many = [f"--card-address={fast.host(number)}" for number in range(1, 18)]
        command = python_module("akv.cli", "serve", "--dir", first.directory, *group.options, CAPACITY)
        with Program(first.host.command([*command, *too_many])) as refused:
            assert refused.wait_exit(START_TIMEOUT) == 2
        assert "--card-address" in refused.lines[-1]

        for number, server in enumerate(group.servers, start=1):
            address = ["ip", "address", "add", f"{fast.host(number)}/24", "dev", "eth0", "scope", "global"]
            subprocess.run(server.host.command(address), check=True, timeout=START_TIMEOUT)
            server.start(*group.options, CAPACITY, "--card-address", fast.host(number))
        group.wait_connected()
        second.wait_restored(first.store())
        first.wait_restored(second.store())
        assert [server.status()["health"] for server in group.servers] == ["healthy", "healthy"]


def test_each_value_crosses_the_network_once_per_server(short_path: Path) -> None:
    with peer_group(short_path, 3) as group:
        group.start("--capacity=2G")

        def converse(route: list[int]) -> float:
            """Run one turn on each server of `route`. Returns the bytes on the network per stored byte."""
            before = sum(server.received_bytes() for server in group.servers)
            chat = Chat(blocks=0, block_bytes=10 << 20)
            for number in route:
                group.servers[number].wait_restored(chat)
                with group.servers[number].connect() as client:
                    stored = chat.blocks
                    chat = replace(chat, blocks=stored + 2)
                    chat.store(client, stored)
                    wait_until(lambda: not client.stats()["prefix_copies_pending"], "the copies")
            crossed = sum(server.received_bytes() for server in group.servers) - before
            return crossed / (chat.blocks * chat.block_bytes)

        own = [converse([number] * 6) for number in range(3)]
        rotating = converse([0, 1, 2] * 6)
        print(f"bytes on the network per stored byte: own chats {own}, a rotating chat {rotating}")
        assert max(own) < 0.1
        assert 1.5 < rotating < 2.1
