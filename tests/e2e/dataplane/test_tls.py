"""TLS between a gateway and the cards of another host: when it is used, on a slow link, and under load."""

from __future__ import annotations

import base64
import os
import socket
import ssl
import threading
import zlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, cycle, takewhile
from pathlib import Path
from typing import Any

import pytest
from akv_client import Status

from controlplane.base.programs import find_program
from controlplane.model.nvme import CardPath
from tests.hosts import HostNetwork, NetHost, host_network, namespace_skip_reason
from tests.support.addresses import free_port
from tests.support.backends import needs_spdk
from tests.support.blocks import MIB, count_hits, random_keys, store_blocks, store_on_each_card
from tests.support.dataplane import Dataplane, TestCard
from tests.support.memory_cgroup import memory_cgroup
from tests.support.process_memory import mappings_with
from tests.support.procs import DEFAULT_TIMEOUT, START, Program, wait_until
from tests.support.softcard import Card, card_cli, new_secret_file
from tests.support.tls_target import configured_psk, tls_front, tls_psk

pytestmark = [pytest.mark.root, pytest.mark.unavailable(namespace_skip_reason())]

# The hosts' usual addresses are in 127.0.0.0/8, for which a card needs no secret and plans no memory for TLS.
GATEWAY_V4 = "192.0.2.1"
SECONDARY_V4 = "192.0.2.2"
STORAGE_V4 = "192.0.2.3"
STRANGER_V4 = "192.0.2.4"
GATEWAY_V6 = "2001:db8::1"
STORAGE_V6 = "2001:db8::3"
HOST_NQN = "nqn.2024-01.io.example:host"
CARD_NQN = "nqn.2024-01.io.example:card"
CAPACITY = "256M"
SLOW_LINK = ("tbf", "rate", "100mbit", "burst", "64k", "latency", "50ms")
# More than a card with the least memory accepts, and fewer than the usual limit on open files.
KEPT_CONNECTIONS = 800

# A path's protection, or its fault and a part of its error message.
Outcome = str | tuple[str, str]
NO_TLS = ("tls-failed", "set allow_plain_tcp")
OTHER_KEY = ("auth-failed", "the card has another secret")
CLOSED_HANDSHAKE = ("tls-failed", "the card has another secret or NQN, or")
TLS_REQUIRED = ("auth-failed", "the card requires TLS")
NO_PROOF = ("auth-failed", "insecure_skip_verify")
NEEDS_SECRET = ("auth-failed", "configure its DH-HMAC-CHAP secret file")
CLOSED_PORT = ("unreachable", "")
# SPDK has its own messages, and cannot tell another key from a card without TLS.
WITH_SPDK: dict[Outcome, Outcome] = {
    NO_TLS: ("tls-failed", "needs allow_plain_tcp"),
    OTHER_KEY: ("tls-failed", "the card has another secret"),
    NO_PROOF: ("auth-failed", "AUTH_negotiate failed"),
    NEEDS_SECRET: ("auth-failed", "missing DH-HMAC-CHAP key"),
}

GATEWAYS = ("default", "allow_plain_tcp", "other secret", "no secret")
# The outcome for each of GATEWAYS, by card.
MATRIX: dict[str, tuple[Outcome, Outcome, Outcome, Outcome]] = {
    "DEFAULT": ("tls", "tls", OTHER_KEY, TLS_REQUIRED),
    "PLAIN": ("tls", "none", OTHER_KEY, NEEDS_SECRET),
    "FOREIGN": (OTHER_KEY, OTHER_KEY, "tls", TLS_REQUIRED),
    "ROTATING": ("tls", "tls", "tls", TLS_REQUIRED),
    "OPEN": (NO_TLS, NO_PROOF, NO_TLS, "none"),
    "EXEMPT": ("none", "none", "none", "none"),
}


class Hosts:
    """A gateway's host and a storage host, and two secrets."""

    def __init__(self, network: HostNetwork, directory: Path, cleanup: ExitStack) -> None:
        self.network = network
        self._directory = directory
        self._cleanup = cleanup
        self.gateway = network.add("gateway")
        self.storage = network.add("storage")
        for address in (GATEWAY_V4, SECONDARY_V4, GATEWAY_V6):
            self.gateway.add_address(address)
        for address in (STORAGE_V4, STORAGE_V6):
            self.storage.add_address(address)
        self.secret = str(new_secret_file(directory))
        (directory / "other").mkdir()
        self.other_secret = str(new_secret_file(directory / "other"))

    def card(
        self, host: NetHost, serial: str, listen: str, *options: str, cgroup: Sequence[str] = ()
    ) -> Card:
        address = f"[{listen}]" if ":" in listen else listen
        launcher = [*cgroup, *host.command(["env"])]
        card = Card(
            self._directory / serial,
            address,
            serial=serial,
            capacity=CAPACITY,
            extra=options,
            launcher=launcher,
        )
        return self._cleanup.enter_context(card)

    def limited_card(self, spare_memory: int, *options: str) -> Card:
        """Start a card on the storage host. The kernel kills the card if it exceeds its `--memory-limit`."""
        file = f"--file={self._directory / 'card.data'}"
        identity = ("--id=xdp0", "--serial=S", "--nqn=nqn.2026-01.example", f"--capacity={CAPACITY}")
        limit = int(card_cli("serve", *identity, file, "--print-min-memory").stdout) + spare_memory
        cgroup = self._cleanup.enter_context(memory_cgroup(limit))
        options += (file, f"--memory-limit={limit}", f"--dhchap-secret-file={self.secret}")
        return self.card(self.storage, "CARD", STORAGE_V4, *options, cgroup=cgroup)

    def dataplane(self, **settings: Any) -> Dataplane:
        dataplane = Dataplane(self._directory / "gateway", self.network.net, thread_pool_size=2, **settings)
        dataplane.launcher = self.gateway.command(["env"])
        return dataplane


@contextmanager
def two_hosts(directory: Path) -> Iterator[Hosts]:
    with host_network() as network, ExitStack() as cleanup:
        yield Hosts(network, directory, cleanup)


def planned(card: Card, address: str, *, skip_verify: bool = False) -> TestCard:
    return TestCard(card.serial, paths=(CardPath("tcp", address, str(card.address[1]), skip_verify),))


def assert_outcomes(dataplane: Dataplane, cards: Sequence[TestCard], expected: Mapping[str, Outcome]) -> None:
    """Assert the outcome of each card's path, and that the connected cards store and return blocks."""
    dataplane.apply(cards, wait_active=False)
    wait_until(lambda: all(card.active or card.fault for card in dataplane.status().cards), "all attempts")
    found: dict[str, Outcome] = {}
    for card in dataplane.status().cards:
        [path] = card.paths
        outcome = expected[card.serial]
        has_message = isinstance(outcome, tuple) and outcome[1] in path.last_error
        found[card.serial] = path.protection or (path.fault, outcome[1] if has_message else path.last_error)
    assert found == expected

    dataplane.apply([card for card in cards if isinstance(expected[card.serial], str)])
    with dataplane.client() as client:
        for blocks in store_on_each_card(dataplane, client, 1).values():
            assert count_hits(client, blocks) == 1


def test_gateway_with_a_maximum_age_keeps_no_decrypted_record(short_path: Path) -> None:
    marker = os.urandom(256)
    blocks = {os.urandom(32): marker * 400}
    with two_hosts(short_path) as hosts:
        options = (f"--dhchap-secret-file={hosts.secret}", "--max-age=3600")
        card = hosts.card(hosts.storage, "CARD", STORAGE_V4, *options)
        with hosts.dataplane(dhchap_secret_file=hosts.secret, max_age="1h") as dataplane:
            dataplane.apply([planned(card, STORAGE_V4)])
            assert dataplane.card("CARD").paths[0].protection == "tls"
            with dataplane.client() as client:
                assert client.put(list(blocks), list(blocks.values())) == [Status.OK]
                assert count_hits(client, blocks) == 1
            wait_until(lambda: not mappings_with(dataplane.running.pid, marker), "the marker to be erased")


@pytest.mark.parametrize("gateway", GATEWAYS)
def test_secrets_and_settings_decide_the_protection(short_path: Path, backend: str, gateway: str) -> None:
    with two_hosts(short_path) as hosts:
        secret = f"--dhchap-secret-file={hosts.secret}"
        other_secret = f"--dhchap-secret-file={hosts.other_secret}"
        options = {
            "DEFAULT": [secret],
            "PLAIN": [secret, "--allow-plain-tcp"],
            "FOREIGN": [other_secret],
            "ROTATING": [secret, other_secret],
            "OPEN": ["--insecure-no-auth"],
            "EXEMPT": ["--insecure-no-auth"],
        }
        settings: dict[str, dict[str, Any]] = {
            "default": {"dhchap_secret_file": hosts.secret},
            "allow_plain_tcp": {"dhchap_secret_file": hosts.secret, "allow_plain_tcp": True},
            "other secret": {"dhchap_secret_file": hosts.other_secret},
            "no secret": {},
        }
        cards = [hosts.card(hosts.storage, serial, STORAGE_V4, *options[serial]) for serial in MATRIX]
        plan = [planned(card, STORAGE_V4, skip_verify=card.serial == "EXEMPT") for card in cards]
        expected = {serial: outcomes[GATEWAYS.index(gateway)] for serial, outcomes in MATRIX.items()}
        plan.append(TestCard("STOPPED", STORAGE_V4, 4420))
        expected["STOPPED"] = CLOSED_PORT
        if backend == "kv-spdk":
            expected = {serial: WITH_SPDK.get(outcome, outcome) for serial, outcome in expected.items()}
        with hosts.dataplane(storage_backend=backend, **settings[gateway]) as dataplane:
            assert_outcomes(dataplane, plan, expected)


def host_nqn_of(dataplane: Dataplane) -> str:
    return f"nqn.2014-08.org.nvmexpress:uuid:{dataplane.status().host_uuid}"


@pytest.mark.skipif(not getattr(ssl, "HAS_PSK", False), reason="needs pre-shared keys in the module ssl")
def test_a_card_may_know_either_version_of_the_identity(short_path: Path) -> None:
    with two_hosts(short_path) as hosts, ExitStack() as fronts:
        # By serial: the secret's file, the known versions, whether a refusal is an alert, and the outcome.
        targets: dict[str, tuple[str, list[int], bool, Outcome]] = {
            "V0": (hosts.secret, [0], True, "tls"),
            "BOTH": (hosts.secret, [0, 1], True, "tls"),
            "V1": (hosts.secret, [1], True, "tls"),
            "V1SILENT": (hosts.secret, [1], False, "tls"),
            "FOREIGN": (hosts.other_secret, [1], True, OTHER_KEY),
            "FOREIGNSILENT": (hosts.other_secret, [1], False, CLOSED_HANDSHAKE),
        }
        plan = []
        offers = {}
        with hosts.dataplane(dhchap_secret_file=hosts.secret) as dataplane:
            for serial, (secret, versions, sends_alert, _) in targets.items():
                card = hosts.card(hosts.storage, serial, STORAGE_V4, f"--dhchap-secret-file={secret}")
                configured = configured_psk(secret)
                keys = dict(
                    tls_psk(configured, host_nqn_of(dataplane), card.nqn, known) for known in versions
                )
                with hosts.storage.entered():
                    front = tls_front(card.address, keys, sends_alert=sends_alert)
                    port, offers[serial] = fronts.enter_context(front)
                plan.append(TestCard(serial, STORAGE_V4, port))
            assert_outcomes(dataplane, plan, {serial: target[-1] for serial, target in targets.items()})
        assert {identity.split()[0] for identity in offers["V0"] + offers["BOTH"]} == {"NVMe0R01"}


@pytest.mark.programs("openssl")
@pytest.mark.parametrize(("version", "hash_id", "key_bytes"), [(0, 1, 32), (1, 1, 32), (1, 2, 48)])
def test_akv_nvme_shakes_hands_with_openssl(
    tmp_path: Path, version: int, hash_id: int, key_bytes: int
) -> None:
    """`openssl s_server` ignores an unexpected identity, and then fails for lack of a certificate."""
    key = os.urandom(key_bytes)
    encoded = base64.b64encode(key + zlib.crc32(key).to_bytes(4, "little")).decode()
    secret = tmp_path / "own.secret"
    secret.touch(0o600)
    secret.write_text(f"DHHC-1:0{hash_id}:{encoded}:")
    identity, psk = tls_psk(configured_psk(str(secret)), HOST_NQN, CARD_NQN, version)
    port = free_port("127.0.0.1")
    serve = ["openssl", "s_server", "-accept", f"127.0.0.1:{port}", "-nocert", "-tls1_3", "-rev"]
    identify = [find_program("akv-nvme"), "identify", "--traddr=127.0.0.1", f"--trsvcid={port}"]
    identify += [f"--nqn={CARD_NQN}", f"--host-nqn={HOST_NQN}", "--timeout-ms=60000", "--dhchap-secret-file"]
    with Program([*serve, "-psk_identity", identity, "-psk", psk.hex()]) as server:
        server.wait_line("ACCEPT", after=START)
        with Program([*identify, str(new_secret_file(tmp_path))]) as stranger:
            assert stranger.wait_exit() != 0
            assert OTHER_KEY[1] in stranger.read_log()
        assert "CONNECTION ESTABLISHED" not in server.read_log()
        with Program([*identify, str(secret)]):
            server.wait_line("CONNECTION ESTABLISHED", after=START)


@needs_spdk
def test_spdk_uses_tls_although_its_key_starts_with_a_zero_byte(short_path: Path) -> None:
    with two_hosts(short_path) as hosts:
        secret = f"--dhchap-secret-file={hosts.secret}"
        configured = configured_psk(hosts.secret)
        with hosts.dataplane(storage_backend="kv-spdk", dhchap_secret_file=hosts.secret) as dataplane:
            host_nqn = host_nqn_of(dataplane)
            candidates = (TestCard(f"CARD{number}") for number in count())
            serial = next(
                card.serial for card in candidates if tls_psk(configured, host_nqn, card.nqn, 0)[1][0] == 0
            )
            card = hosts.card(hosts.storage, serial, STORAGE_V4, secret)
            assert_outcomes(dataplane, [planned(card, STORAGE_V4)], {serial: "tls"})


@pytest.mark.parametrize("nonlocal_bind", [0, 1])
def test_only_the_hosts_own_addresses_go_without_tls(
    short_path: Path, backend: str, nonlocal_bind: int
) -> None:
    with two_hosts(short_path) as hosts:
        for host in (hosts.gateway, hosts.storage):
            with host.entered():
                for family in ("ipv4", "ipv6"):
                    Path(f"/proc/sys/net/{family}/ip_nonlocal_bind").write_text(str(nonlocal_bind))
        secret = f"--dhchap-secret-file={hosts.secret}"
        routes = {
            "V4": (hosts.storage, STORAGE_V4, STORAGE_V4),
            "V6": (hosts.storage, STORAGE_V6, STORAGE_V6),
            "ANY4": (hosts.storage, "::", STORAGE_V4),
            "ANY6": (hosts.storage, "::", STORAGE_V6),
            "OWN4": (hosts.gateway, GATEWAY_V4, GATEWAY_V4),
            "OWN6": (hosts.gateway, GATEWAY_V6, GATEWAY_V6),
            "SECONDARY": (hosts.gateway, SECONDARY_V4, SECONDARY_V4),
            "OWNANY4": (hosts.gateway, "::", SECONDARY_V4),
        }
        plan = [
            planned(hosts.card(host, serial, listen, secret), address)
            for serial, (host, listen, address) in routes.items()
        ]
        expected = {
            serial: "same-host" if host is hosts.gateway else "tls" for serial, (host, _, _) in routes.items()
        }
        # These cards accept plain TCP, so only the gateway's view of the address can lead to TLS.
        lenient = [
            planned(hosts.card(hosts.storage, serial, address, secret, "--allow-plain-tcp"), address)
            for serial, address in (("PLAIN4", STORAGE_V4), ("PLAIN6", STORAGE_V6))
        ]
        settings = {"storage_backend": backend, "dhchap_secret_file": hosts.secret}
        with hosts.dataplane(**settings) as dataplane:
            assert_outcomes(dataplane, plan + lenient, expected | {"PLAIN4": "tls", "PLAIN6": "tls"})
        # This gateway tries plain TCP first, so only the card's view of the address can lead to TLS.
        with hosts.dataplane(**settings, allow_plain_tcp=True) as dataplane:
            assert_outcomes(dataplane, plan, expected)


@pytest.mark.parametrize("spare_memory", [MIB, 1024 * MIB], ids=["least memory", "ample memory"])
def test_a_link_that_is_full_in_both_directions_loses_no_block(
    short_path: Path, backend: str, spare_memory: int
) -> None:
    """A value of 10 MiB exceeds every socket buffer, so both senders block in the middle of a record."""
    sizes = [10 * MIB, 1, 5000, 16 * 1024, 16 * 1024 + 1, MIB - 1] * 2
    with two_hosts(short_path) as hosts:
        card = hosts.limited_card(spare_memory)
        settings = {"storage_backend": backend, "dhchap_secret_file": hosts.secret, "io_timeout_ms": 120_000}
        with hosts.dataplane(**settings) as dataplane, dataplane.client(arena_bytes=128 * MIB) as client:
            dataplane.apply([TestCard.of(card)])
            earlier = {key: value for size in sizes for key, value in store_blocks(client, 1, size).items()}
            later = {key: os.urandom(size) for key, size in zip(random_keys(len(sizes)), sizes, strict=True)}
            for host in (hosts.gateway, hosts.storage):
                host.run("tc", "qdisc", "add", "dev", "eth0", "root", *SLOW_LINK)

            buffers = [bytearray(size) for size in sizes]
            reads = client.submit_get(list(earlier), buffers)
            stores = client.submit_put(list(later), list(later.values()))
            assert {result.status for result in reads.result()} == set(stores.result()) == {Status.OK}
            are_right = buffers == list(earlier.values())
            assert are_right
            assert count_hits(client, later) == len(later)
            [path] = dataplane.card(card.serial).paths
            assert (path.protection, path.reconnects) == ("tls", 0)


def record_client_hello(hosts: Hosts, card: Card) -> bytes:
    """Return the first message of a host that has the card's secret. Anyone on the path could record it."""
    with hosts.storage.entered():
        listener = socket.create_server((STORAGE_V4, 0))
    listener.settimeout(DEFAULT_TIMEOUT)
    address = ("--traddr", STORAGE_V4, "--trsvcid", str(listener.getsockname()[1]), "--nqn", card.nqn)
    identify = [find_program("akv-nvme"), "identify", *address, "--dhchap-secret-file", hosts.secret]
    with listener, Program(hosts.gateway.command(identify)), listener.accept()[0] as connection:
        header = connection.recv(5, socket.MSG_WAITALL)
        return header + connection.recv(int.from_bytes(header[3:]), socket.MSG_WAITALL)


def client_hello_without_key() -> bytes:
    output = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), output, server_hostname="card")
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return output.read()


@contextmanager
def opening_connections(host: NetHost, card: Card, messages: Sequence[bytes]) -> Iterator[None]:
    """Connect to the card again and again, send one message each time, and keep the newest connections."""
    stopping = threading.Event()

    def run() -> None:
        connections: deque[socket.socket] = deque()
        with host.entered():
            for message in takewhile(lambda _: not stopping.is_set(), cycle(messages)):
                connections.append(socket.create_connection(card.address, DEFAULT_TIMEOUT))
                with suppress(ConnectionError):
                    connections[-1].sendall(message)
                if len(connections) > KEPT_CONNECTIONS:
                    connections.popleft().close()
        for connection in connections:
            connection.close()

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run)
        try:
            yield
        finally:
            stopping.set()
        running.result()


def test_unfinished_and_invalid_handshakes_lock_out_no_other_host(short_path: Path) -> None:
    with two_hosts(short_path) as hosts:
        stranger = hosts.network.add("stranger")
        stranger.add_address(STRANGER_V4)
        card = hosts.limited_card(MIB, "--handshake-timeout-ms=600000")
        hello = record_client_hello(hosts, card)
        messages = [
            hello[:1],
            hello[:-1],
            hello,
            # The beginning of a ClientHello that claims to have 128 KiB.
            b"\x16\x03\x01\x3e\x80" + b"\x01\x02\x00\x00" + bytes(15_996),
            hello[:-1] + bytes([hello[-1] ^ 1]),
            hello[:5] + bytes(20_000),
            client_hello_without_key(),
        ]

        def has_felt_the_load() -> bool:
            stats = card.stats()
            return bool(stats["refused"] > KEPT_CONNECTIONS and stats["authentication_failures"] > 0)

        idle_bytes = card.resident_bytes()
        with opening_connections(stranger, card, messages):
            wait_until(has_felt_the_load, "refused and failed handshakes", every=0.2)
            assert card.resident_bytes() - idle_bytes < 24 * MIB, "the least memory planned for connections"
            with hosts.dataplane(dhchap_secret_file=hosts.secret) as dataplane, dataplane.client() as client:
                dataplane.apply([TestCard.of(card)])
                assert count_hits(client, store_blocks(client, 3, 10 * MIB)) == 3
        card.wait_connections(0)
