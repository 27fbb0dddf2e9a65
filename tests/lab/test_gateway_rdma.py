"""Both backends on a software card over RDMA. Every byte that is read is verified."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from akv_client import Client, Status

import dataplane.main  # noqa: F401  # so that tools/lab compiles its bytecode on the host
from akv.cli.replay.replayer import Replayer, unlimited_cache_hits
from akv.cli.replay.synthetic import load_prompts
from controlplane.model.nvme import CardPath
from tests.support import roce
from tests.support.backends import needs_spdk
from tests.support.blocks import KIB, MIB, count_hits, random_keys, region_buffers, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.paths import REPO_ROOT
from tests.support.procs import mark_logs, python_environment, wait_until
from tests.support.roce import RDMA_PATH
from tests.support.softcard import Card

BACKENDS = ["kv-nvme", pytest.param("kv-spdk", marks=needs_spdk)]
SERIAL = "L0P0"
WAIT_SECONDS = 120
POLL_SECONDS = 0.5


@pytest.fixture(scope="module")
def secret(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return roce.generate_secret(tmp_path_factory.mktemp("secret"))


@pytest.fixture(scope="module", params=BACKENDS)
def process(
    request: pytest.FixtureRequest, secret: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Dataplane]:
    with Dataplane(
        tmp_path_factory.mktemp("gateway"),
        storage_backend=request.param,
        dhchap_secret_file=str(secret),
        thread_pool_size=1,
        io_timeout_ms=10_000,
        io_timeout_strikes=1,
    ) as started:
        yield started


@pytest.fixture
def gateway(process: Dataplane) -> Iterator[Dataplane]:
    """The dataplane without cards. It is shared, because it starts slowly under emulation."""
    yield process
    print(process.running.tail())
    process.apply([], wait_active=False)
    wait_until(lambda: not process.status().cards, "the card to be detached", every=POLL_SECONDS)


@pytest.fixture
def client(gateway: Dataplane) -> Iterator[Client]:
    with gateway.client() as connected:
        yield connected


@pytest.fixture
def card(tmp_path: Path) -> Iterator[Card]:
    with roce.start_card(tmp_path) as started:
        yield started


def wait_for_transport(gateway: Dataplane, transport: str | None) -> None:
    """Wait until the card is in service over `transport`, or for None, out of service."""

    def in_use() -> str | None:
        return next((card.path.partition(":")[0] for card in gateway.status().cards if card.active), None)

    wait_until(lambda: in_use() == transport, f"transport {transport}", WAIT_SECONDS, every=POLL_SECONDS)


def attach(gateway: Dataplane, *other_paths: CardPath, verify: bool = False) -> None:
    """Most cards here have no secret, because handshakes are slow under emulation."""
    paths = (replace(path, insecure_skip_verify=not verify) for path in (*other_paths, RDMA_PATH))
    gateway.apply([TestCard(SERIAL, paths=tuple(paths))], wait_active=False)
    wait_for_transport(gateway, "rdma")


def test_replay(gateway: Dataplane, client: Client, card: Card) -> None:
    attach(gateway)
    prompts = [keys[:12] for keys in load_prompts(None, 12)] * 2
    replayer = Replayer(client, 16 * KIB)
    before = roce.link_bytes()
    assert [replayer.serve(keys).hit_blocks for keys in prompts] == unlimited_cache_hits(prompts)
    assert replayer.totals.wrong_blocks == 0
    assert roce.link_bytes() - before > replayer.totals.blocks * 16 * KIB
    assert card.stats()["fatal_errors"] == 0


def test_deep_queue(gateway: Dataplane, client: Client, card: Card) -> None:
    depth = 300
    attach(gateway)
    blocks = store_blocks(client, depth, 4 * KIB)
    buffers = region_buffers(client, depth, 4 * KIB)
    card.suspend()
    reads = client.submit_get(list(blocks), buffers)
    wait_until(lambda: gateway.card(SERIAL).metrics["queue_depth"] >= depth, "all reads to be in flight")
    card.resume()
    assert {read.status for read in reads.result()} == {Status.OK}
    assert list(map(bytes, buffers)) == list(blocks.values())


@pytest.mark.parametrize(("descriptors", "region_copies"), [(2, 0), (1, 2)])
def test_values_are_copied_only_if_the_card_forces_it(
    gateway: Dataplane, client: Client, tmp_path: Path, descriptors: int, region_copies: int
) -> None:
    def copies(source: bytearray | memoryview, destination: bytearray | memoryview) -> int:
        before, keys = gateway.card(SERIAL).metrics["bounce_copies_total"], random_keys(1)
        source[:] = os.urandom(len(source))
        assert client.put(keys, [source]) == [Status.OK]
        assert client.get(keys, [destination]) == [(Status.OK, len(source))]
        assert bytes(destination) == bytes(source)
        return gateway.card(SERIAL).metrics["bounce_copies_total"] - before

    size = 100_001
    with roce.start_card(tmp_path, "--rdma-descriptors", str(descriptors), "--max-value", "256K"):
        attach(gateway)
        # Memory is registered in the background, and values are copied until then.
        wait_until(lambda: copies(bytearray(size), bytearray(size)) == 0, "no copy from the arena")
        region = region_buffers(client, 2, size)
        wait_until(lambda: copies(*region) == region_copies, f"{region_copies} copies from a region")
        for other_size in (1, 4097, 600 * KIB):  # the last has three fragments
            copies(bytearray(other_size), bytearray(other_size))


def test_adapter_without_memory_windows(tmp_path: Path) -> None:
    preload = REPO_ROOT / "build/release/tests/native/libhide_memory_windows.so"
    gateway = Dataplane(tmp_path, storage_backend="kv-nvme", thread_pool_size=1)
    with ExitStack() as stack:
        stack.callback(gateway.stop)
        gateway.start(python_environment({"LD_PRELOAD": str(preload)}))
        client = stack.enter_context(gateway.client())
        for descriptors in ("1", "2"):
            with roce.start_card(tmp_path, "--rdma-descriptors", descriptors):
                attach(gateway)
                blocks = store_blocks(client, 2, 100_001)
                assert count_hits(client, blocks) == 2
                buffers = region_buffers(client, 2, 100_001)
                assert client.get(list(blocks), buffers) == [(Status.OK, 100_001)] * 2
                assert list(map(bytes, buffers)) == list(blocks.values())
            wait_for_transport(gateway, None)
        status = Path(f"/proc/{gateway.running.pid}/status").read_text()
        pinned = int(status.partition("VmPin:")[2].split()[0]) * KIB
        assert pinned < 2 * 100_001, "without windows, memory is registered only during a command"


def test_authentication(gateway: Dataplane, client: Client, secret: Path, tmp_path: Path) -> None:
    with roce.start_card(tmp_path, "--dhchap-secret-file", str(secret)):
        attach(gateway, verify=True)
        assert count_hits(client, store_blocks(client, 2)) == 2
    mark = mark_logs()
    with roce.start_card(tmp_path, "--dhchap-secret-file", str(roce.generate_secret(tmp_path))) as card:
        card.wait_event("authentication_failed", after=mark)
        wait_until(lambda: gateway.card(SERIAL).fault == "auth-failed", "the refusal", every=POLL_SECONDS)
    with roce.start_card(tmp_path) as impostor:
        # Each initiator has its own words for a card that does not authenticate.
        refusal = re.compile("does not offer|SPDK: AUTH_negotiate failed")
        wait_until(lambda: refusal.search(gateway.card(SERIAL).last_error), "a refusal", every=POLL_SECONDS)
        assert not gateway.card(SERIAL).active
        assert impostor.stats()["keys"] == 0


@pytest.mark.parametrize("backend", BACKENDS)
def test_encrypted_namespace(backend: str, tmp_path: Path) -> None:
    key, size = os.urandom(32), 100_001
    backing, secrets = tmp_path / "card.data", tmp_path / "secrets.yaml"
    secrets.touch(0o600)
    secrets.write_text(f'vault: "{key.hex()}"\n')
    with (
        roce.start_card(tmp_path, "--file", str(backing)),
        Dataplane(
            tmp_path,
            storage_backend=backend,
            thread_pool_size=1,
            namespace_secrets=str(secrets),
            namespaces={"vault": {"encrypt": True}},
        ) as gateway,
        gateway.client("vault", secret=key) as client,
    ):
        attach(gateway)
        blocks = store_blocks(client, 2, size)
        assert count_hits(client, blocks) == 2
        buffers = region_buffers(client, 2, size)
        assert client.get(list(blocks), buffers) == [(Status.OK, size)] * 2
        assert list(map(bytes, buffers)) == list(blocks.values())
    stored = backing.read_bytes()
    assert not any(value[:64] in stored for value in blocks.values())


def test_damaged_read_is_a_miss(gateway: Dataplane, client: Client, card: Card) -> None:
    attach(gateway)
    for fault in ("corrupt", "short"):
        [key] = store_blocks(client, 1, 64 * KIB)
        card.fault("retrieve", fault, "count=1")
        assert client.get([key], region_buffers(client, 1, 64 * KIB))[0].status == Status.MISS


@pytest.mark.parametrize("operation", ["get", "put"])
def test_link_down_during_a_transfer(gateway: Dataplane, client: Client, card: Card, operation: str) -> None:
    attach(gateway)
    [buffer] = region_buffers(client, 1, 2 * MIB)
    blocks, new_keys = store_blocks(client, 1, len(buffer)), random_keys(1)
    with roce.link_failure() as cut_link:
        if operation == "get":
            get = client.submit_get(list(blocks), [buffer])
            cut_link()
            assert get.result()[0].status == Status.MISS
        else:
            put = client.submit_put(new_keys, [buffer])
            cut_link()
            assert put.result() != [Status.OK]
        wait_for_transport(gateway, None)
        wait_until(lambda: not client.is_busy(buffer), "the buffer's release")
        buffer[:] = bytes(len(buffer))
    wait_for_transport(gateway, "rdma")
    assert count_hits(client, blocks) == 1
    assert client.exists(new_keys) == [False]
    wait_until(lambda: card.stats()["controllers"] == 1, "the old controller's removal", every=POLL_SECONDS)
    assert card.stats()["receive_bytes"] == 0
    assert bytes(buffer) == bytes(len(buffer)), "the card wrote to a released buffer"


def test_card_restart(gateway: Dataplane, client: Client, tmp_path: Path) -> None:
    backing = ("--file", str(tmp_path / "card.data"))
    with roce.start_card(tmp_path, *backing) as card:
        attach(gateway)
        blocks = store_blocks(client, 4, 64 * KIB)
        card.fault("retrieve", "hang")
        get = client.submit_get(list(blocks), region_buffers(client, 4, 64 * KIB))
        wait_until(card.hits, "a read to reach the card")
        card.kill()
    assert {result.status for result in get.result()} == {Status.MISS}
    with roce.start_card(tmp_path, serial="OTHER"):
        wait_until(
            lambda: gateway.card(SERIAL).fault == "wrong-serial", "the serial check", every=POLL_SECONDS
        )
    with roce.start_card(tmp_path, *backing):
        wait_for_transport(gateway, "rdma")
        assert count_hits(client, blocks) == len(blocks)


def test_failover_to_tcp_and_back(gateway: Dataplane, client: Client, card: Card) -> None:
    attach(gateway, roce.tcp_path(card))
    blocks = store_blocks(client, 1, 2 * MIB)
    buffer = bytearray(2 * MIB)
    wait_until(lambda: all(path.state == "live" for path in gateway.card(SERIAL).paths), "both paths")
    before = gateway.card(SERIAL)
    with roce.link_failure() as cut_link:
        get = client.submit_get(list(blocks), [buffer])
        cut_link()
        assert get.result()[0].status == Status.OK
        assert [buffer] == list(blocks.values())
        wait_for_transport(gateway, "tcp")
        blocks |= store_blocks(client, 2)
        assert count_hits(client, blocks) == len(blocks)
    wait_for_transport(gateway, "rdma")
    assert count_hits(client, blocks) == len(blocks)
    after = gateway.card(SERIAL)
    assert [path.reconnects for path in after.paths] == [0, 1]
    assert after.metrics["reconnects_total"] == before.metrics["reconnects_total"]
    assert after.metrics["timeouts_total"] == 0


def test_large_value_that_was_stored_over_tcp_is_read_over_rdma(
    gateway: Dataplane, client: Client, card: Card
) -> None:
    tcp_path = replace(roce.tcp_path(card), insecure_skip_verify=True)
    gateway.apply([TestCard(SERIAL, paths=(tcp_path,))], wait_active=False)
    wait_for_transport(gateway, "tcp")
    blocks = store_blocks(client, 1, 10 * MIB)
    attach(gateway)
    assert count_hits(client, blocks) == 1
