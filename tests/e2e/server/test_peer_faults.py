"""Three servers return no wrong block, and keep their own chats, while a peer, the network or DNS fails."""

from __future__ import annotations

import random
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.server.peers.protocol import PEER_PORT
from tests.hosts import namespace_skip_reason
from tests.support.akv_command import START_TIMEOUT
from tests.support.peers import Chat, PeerGroup, PeerServer, peer_group
from tests.support.procs import mark_logs, wait_until

pytestmark = [pytest.mark.root, pytest.mark.unavailable(namespace_skip_reason())]

CAPACITY = "--capacity=1G"
BLOCK_SIZES = (256 << 10, 2 << 20, 10 << 20)
PAUSE_SECONDS = 0.3
# A refusal, unlike a timeout, does not slow down the peers' rounds of requests.
REFUSE_PEERS = f"""
add table inet silent
add chain inet silent input {{ type filter hook input priority 0; }}
add rule inet silent input iifname eth0 tcp dport {PEER_PORT} reject with tcp reset
"""

Fault = Callable[[PeerGroup, PeerServer], AbstractContextManager[None]]


@contextmanager
def verified_load(group: PeerGroup, chat_count: int) -> Iterator[None]:
    """Run the same chats, of about 25 MiB each, on all servers. A wrong block fails the test."""
    chats = [Chat(6, BLOCK_SIZES[number % len(BLOCK_SIZES)]) for number in range(chat_count)]
    stop = threading.Event()

    def converse(server: PeerServer) -> int:
        verified = 0
        with server.connect("load") as client:
            while not stop.wait(PAUSE_SECONDS):
                chat = random.choice(chats)
                turn = replace(chat, blocks=random.randint(1, chat.blocks))
                restored = turn.restore(client)
                turn.store(client, restored)
                verified += restored
        return verified

    with ThreadPoolExecutor() as pool:
        results = [pool.submit(converse, server) for server in group.servers]
        try:
            yield
        finally:
            stop.set()
    verified = [result.result() for result in results]
    print(f"verified blocks: {verified}")
    assert all(verified)


@contextmanager
def killed(group: PeerGroup, server: PeerServer) -> Iterator[None]:
    server.signal_all(signal.SIGKILL)
    yield
    server.start(*group.options, CAPACITY)


@contextmanager
def suspended(_group: PeerGroup, server: PeerServer) -> Iterator[None]:
    server.signal_all(signal.SIGSTOP)
    yield
    server.signal_all(signal.SIGCONT)


@contextmanager
def partitioned(group: PeerGroup, server: PeerServer) -> Iterator[None]:
    group.network.isolate(server.host)
    yield
    group.network.heal()


@contextmanager
def moved(group: PeerGroup, server: PeerServer) -> Iterator[None]:
    with killed(group, server):
        yield
        group.move(server, 100)


def survive(group: PeerGroup, fault: Fault) -> None:
    first, second, victim = group.servers
    own = first.store()
    of_victim = victim.store()
    with fault(group, victim):
        assert first.restore(own) == own.blocks
        first.wait_peers({second: "connected", victim: "peer-down"})
        first.wait_restored(second.store())
        assert first.restore(of_victim) == 0
    group.wait_connected()
    first.wait_restored(of_victim)


def survive_control_failure(group: PeerGroup) -> None:
    first, second, third = group.servers
    mark = mark_logs()
    group.break_dns()
    first.program.wait_line("peer-unresolved", START_TIMEOUT, after=mark)
    third.stop()
    third.start(*group.options)
    group.wait_connected()
    group.network.cut(first.host, second.host, control_only=True)
    first.wait_peers({second: "peer-down", third: "connected"})
    first.wait_restored(second.store())
    third.wait_restored(first.store())
    group.network.heal()
    group.publish_names()


def survive_replacement(group: PeerGroup) -> None:
    first, _, victim = group.servers
    with killed(group, victim):
        victim.program.wait_exit()
        shutil.rmtree(victim.directory)
        group.move(victim, 101)
    group.wait_connected()
    wait_until(lambda: len(first.status()["cards"]) == len(group.servers), "the old card to be forgotten")
    first.wait_restored(victim.store())


@pytest.mark.gate
def test_dead_peer_is_forgotten_and_a_silent_peer_keeps_its_card(short_path: Path) -> None:
    with peer_group(short_path, 3) as group:
        first, silent, dead = group.servers
        group.start(CAPACITY)
        own = first.store()
        unread = dead.store()
        copied = dead.store()
        first.wait_copied(copied)

        with verified_load(group, chat_count=6):
            mark = mark_logs()
            group.break_dns()
            silent.host.nft(REFUSE_PEERS)
            first.wait_peers({silent: "peer-down", dead: "connected"})
            with moved(group, dead):
                first.wait_peers({silent: "peer-down", dead: "peer-down"})
                first.wait_restored(own)
                first.wait_restored(copied)
                assert first.restore(unread) == 0

                # By then, the silent peer has failed more requests than the dead one.
                forgotten = first.program.wait_line("Peer forgotten", START_TIMEOUT, after=mark)
                assert f"address={dead.host.address} " in forgotten
                wait_until(lambda: len(first.status()["cards"]) == 2, "the dead peer's card to leave")
                first.wait_restored(silent.store())

            silent.host.nft("delete table inet silent")
            group.wait_connected()
            first.wait_restored(unread)


def test_faults_under_load_on_full_cards(short_path: Path) -> None:
    with peer_group(short_path, 3) as group:
        group.start(CAPACITY)
        for server in group.servers:
            with server.connect("load") as client:
                for _ in range(20):
                    Chat(6, max(BLOCK_SIZES)).store(client)
        with verified_load(group, chat_count=150):
            for fault in (killed, suspended, partitioned, moved):
                survive(group, fault)
            survive_control_failure(group)
            survive_replacement(group)
