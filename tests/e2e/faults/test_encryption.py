"""TLS between a cluster's gateways and cards, with a relay on the network path."""

from __future__ import annotations

import io
import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

import akv_client
import pytest

from controlplane.gateway.server_paths import ServerPaths
from tests.hosts import host_network
from tests.support.akv_command import run_akv
from tests.support.netns_cluster.fixture import REQUIRES_NETNS, ClusterFixture, empty_cluster
from tests.support.netns_cluster.gateway import Gateway
from tests.support.netns_cluster.host import CardSpec, StorageHost
from tests.support.peers import PeerServer
from tests.support.relay import Fault, Relay, assert_blocks_are_exposed, assert_blocks_are_protected
from tests.support.softcard import new_secret_file

pytestmark = REQUIRES_NETNS

CARD = CardSpec("L0P0")


@pytest.fixture
def cluster(short_path: Path) -> Iterator[ClusterFixture]:
    """One storage host and a stopped gateway, which share the cards' secret as after an installation."""
    secret = str(new_secret_file(short_path))
    with empty_cluster(short_path, secure=True, settings={"AWC_DHCHAP_SECRET_FILE": secret}) as cluster:
        host = cluster.new_host("storage-1", CARD)
        host.card_options = [f"--dhchap-secret-file={secret}"]
        host.start_all()
        cluster.create_cluster(host)
        cluster.new_gateway("gpu-1", dhchap_secret_file=secret)
        # `akv status --dir` then finds the cluster service, as it does on an installed host without `--dir`.
        ServerPaths.inside(host.directory).api_socket.symlink_to(host.admin_socket)
        yield cluster


def connect(gateway: Gateway) -> akv_client.Client:
    return akv_client.connect(str(gateway.socket), namespace="team", timeout=30.0, arena_bytes=32 << 20)


def wait_network_line(cluster: ClusterFixture, host: StorageHost, text: str) -> None:
    def is_shown() -> bool:
        with redirect_stdout(io.StringIO()) as output:
            run_akv("status", "--dir", host.directory, "--timeout=60")
        return f"Network: {text}" in output.getvalue().splitlines()

    cluster.wait(is_shown, f"akv status shows {text!r}")


def wait_alarm(cluster: ClusterFixture, host: StorageHost, cause: str) -> dict[str, str]:
    def find() -> dict[str, str] | None:
        alarms = json.loads(cluster.console.cli(host, "alarms").out or "{}").get("alarms", ())
        return next((alarm for alarm in alarms if cause in alarm["text"]), None)

    return cluster.wait(find, f"an alarm with {cause}")


def test_a_relay_can_read_and_forge_blocks_only_if_plain_tcp_is_allowed(cluster: ClusterFixture) -> None:
    """Threat model: a network attacker cannot read or alter a block on a TCP connection to a card, or make a
    gateway use plain TCP.
    """
    [host] = cluster.members
    [gateway] = cluster.gateways
    with Relay(gateway.net) as relay:
        gateway.start()
        cluster.wait_in_use({CARD.serial})
        with connect(gateway) as client:
            assert_blocks_are_protected(relay, client)
        wait_network_line(cluster, host, "all blocks between hosts are encrypted with TLS")

        # From here on, the card would accept a gateway that fell back to plain TCP.
        with relay.injecting(Fault.STRIP_HANDSHAKE), connect(gateway) as client:
            host.cards[CARD.serial].stop()
            host.card_options = [*host.card_options, "--allow-plain-tcp"]
            host.start_card(CARD)
            alarm = wait_alarm(cluster, host, "tls-failed")
            assert (alarm["name"], alarm["subject"]) == ("card-unreachable", CARD.serial)
            assert "allow_plain_tcp" in alarm["remedy"]
            assert client.put(["block"], [b"value"]) == [akv_client.Status.NOT_STORED]
        cluster.wait_in_use({CARD.serial})
        assert not relay.saw_plain_tcp()

        gateway.restart(allow_plain_tcp=True)
        cluster.wait_in_use({CARD.serial})
        with connect(gateway) as client:
            assert_blocks_are_exposed(relay, client)
        [path] = gateway.status().cards[0].paths
        wait_network_line(cluster, host, f"not encrypted: {path.address} from {socket.gethostname()}")


def test_a_storage_hosts_start_text_shows_allowed_plain_tcp(short_path: Path) -> None:
    with host_network() as network, ExitStack() as cleanup:
        server = PeerServer(network.add("storage-1"), short_path / "server", cleanup)
        settings = (
            f"AWC_ADDRESS={server.host.address}\nAWC_DHCHAP_SECRET_FILE={new_secret_file(short_path)}\n"
        )
        (short_path / "awide-cluster.env").write_text(settings)
        (short_path / "drive").mkdir()
        options = (f"--cluster-dir={short_path}", "--capacity=16M", short_path / "drive")
        server.start(*options)
        assert "Network: all blocks between hosts are encrypted with TLS" in server.program.lines
        server.stop()
        server.start(*options, "--allow-plain-tcp")
        line = "Network: not encrypted: any plain TCP that allow_plain_tcp permits on this host"
        assert line in server.program.lines
