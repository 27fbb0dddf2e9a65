"""TLS between the peers of `akv serve --peers`, with a relay on the network path."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.hosts import namespace_skip_reason
from tests.support.peers import PeerServer, peer_group
from tests.support.procs import wait_until
from tests.support.relay import Fault, Relay, assert_blocks_are_exposed, assert_blocks_are_protected

pytestmark = [pytest.mark.root, pytest.mark.unavailable(namespace_skip_reason())]

CAPACITY = "--capacity=256M"
ENCRYPTED = "Network: all blocks between hosts are encrypted with TLS"
PLAIN_TCP_ALLOWED = "Network: not encrypted: any plain TCP that allow_plain_tcp permits on this host"


def network_lines(server: PeerServer) -> list[str]:
    """Return the `Network:` lines of the start text and of `akv status`, in this order."""
    lines = [*server.program.lines, *server.akv("status")[1].splitlines()]
    return [line for line in lines if line.startswith("Network:")]


@pytest.mark.gate
def test_a_relay_can_neither_read_nor_forge_blocks(short_path: Path) -> None:
    """Threat model: a network attacker cannot read or alter a block on a TCP connection to a card, or make a
    gateway use plain TCP.
    """
    with peer_group(short_path, 2) as group, Relay(group.servers[0].host) as relay:
        # A server without drives sends every store and every read across the network.
        driveless, storage = group.servers
        storage.start(*group.options, CAPACITY)
        driveless.start(*group.options, "--no-drives")
        driveless.wait_peers({storage: "connected"})
        with driveless.connect() as client:
            assert_blocks_are_protected(relay, client)
        assert network_lines(driveless) == network_lines(storage) == [ENCRYPTED, ENCRYPTED]


def test_allowed_plain_tcp_exposes_blocks_and_is_shown(short_path: Path) -> None:
    with peer_group(short_path, 2) as group, Relay(group.servers[0].host) as relay:
        driveless, storage = group.servers
        storage.start(*group.options, CAPACITY, "--allow-plain-tcp")
        driveless.start(*group.options, "--no-drives", "--allow-plain-tcp")
        driveless.wait_peers({storage: "connected"})
        with driveless.connect() as client:
            assert_blocks_are_exposed(relay, client)

        path = f"tcp://{storage.host.address}:4420"
        assert network_lines(storage) == [PLAIN_TCP_ALLOWED, PLAIN_TCP_ALLOWED]
        at_start, in_status = network_lines(driveless)
        assert at_start.startswith(PLAIN_TCP_ALLOWED)
        assert in_status == f"{PLAIN_TCP_ALLOWED}; {path}"


def test_a_broken_handshake_costs_misses_and_raises_an_alarm(short_path: Path) -> None:
    """Threat model: a network attacker cannot read or alter a block on a TCP connection to a card, or make a
    gateway use plain TCP.
    """
    with peer_group(short_path, 2) as group, Relay(group.servers[0].host) as relay:
        first, second = group.servers
        first.start(*group.options, CAPACITY)
        # This card would accept a gateway that fell back to plain TCP.
        second.start(*group.options, CAPACITY, "--allow-plain-tcp")
        group.wait_connected()

        def wait_alarm(cause: str) -> dict[str, str]:
            def find() -> dict[str, str] | None:
                alarm = first.wait_alarm("card-unreachable")
                return alarm if cause in alarm["text"] else None

            return wait_until(find, f"an alarm with {cause}", every=0.2)

        for fault, cause, fix in (
            (Fault.STRIP_HANDSHAKE, "tls-failed", "--allow-plain-tcp"),
            (Fault.ALTER_HANDSHAKE, "auth-failed", "nothing alters the traffic"),
            (Fault.CLOSE_HANDSHAKE, "tls-failed", "find what alters the traffic"),
        ):
            with relay.injecting(fault):
                relay.disconnect()
                assert fix in wait_alarm(cause)["remedy"]
                remote = second.store()
                assert first.restore(remote) == 0
                first.wait_restored(first.store())
            first.wait_peers({second: "connected"})
            first.wait_restored(remote)
        assert not relay.saw_plain_tcp()


def test_one_server_shows_no_network_line(short_path: Path) -> None:
    with peer_group(short_path, 1) as group:
        [server] = group.servers
        server.start(CAPACITY)
        assert network_lines(server) == []
        assert "encryption" not in {check["name"] for check in server.status()["checks"]}
