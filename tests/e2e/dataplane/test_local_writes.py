"""A card on the gateway's host copies large values from its clients' memory, which it cannot trust."""

from __future__ import annotations

import mmap
import os
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import psutil
import pytest
from akv_client import Client, Request, Status

from bench.drives import unavailable_reason
from tests.support import nvme_tcp as nvme
from tests.support.blocks import KIB, MIB, random_keys
from tests.support.dataplane import Dataplane
from tests.support.local_reads import (
    VALUE_BYTES,
    Rig,
    canary_buffer,
    hits,
    metric,
    store,
    write_secrets,
)
from tests.support.procs import python_module, wait_until
from tests.support.softcard import Card
from tests.support.stalled_reads import stalled_reads
from tests.support.tenant_values import ALICE, BOB, CANARY, fill_with_canary

THRESHOLD = 256 * KIB
MAX_VALUE = MIB
CAPACITY = 64 * MIB
NO_TIMEOUT_MS = 600_000
# See dataplane/core/nvme/local_io.hpp.
STORE_LOCAL = 0x80
SOURCE_REFUSED = 0x7C1


@pytest.fixture
def shared_file() -> Iterator[IO[bytes]]:
    """A file for one value, which a client may shrink."""
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as file:
        file.truncate(VALUE_BYTES)
        yield file


def register(client: Client, file: IO[bytes]) -> memoryview:
    return client.register(mmap.mmap(file.fileno(), VALUE_BYTES)).view


def submit_value(client: Client, buffer: memoryview) -> tuple[bytes, Request[list[Status]]]:
    """Start a PUT of one of Alice's values from `buffer`."""
    [key] = random_keys(1)
    buffer[:] = ALICE.value(key, len(buffer))
    return key, client.submit_put([key], [buffer])


def submit_to_stopped_card(
    gateway: Dataplane, card: Card, client: Client, buffer: memoryview
) -> tuple[bytes, Request[list[Status]]]:
    """Stop the card, and return a PUT whose memory the gateway has checksummed and passed to the card."""
    card.suspend()
    before = open_pipes(gateway)
    submitted = submit_value(client, buffer)
    wait_until(lambda: open_pipes(gateway) - before and metric(gateway, card, "queue_depth"), "the Store")
    return submitted


def open_files(pid: int) -> set[str]:
    names = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        try:
            names.add(str(descriptor.readlink()))
        except FileNotFoundError:
            continue
    return names


def open_pipes(gateway: Dataplane) -> set[str]:
    return {name for name in open_files(gateway.running.pid) if name.startswith("pipe:")}


def drives_contain(drives: list[Path], text: bytes) -> bool:
    return any(text in drive.read_bytes() for drive in drives)


def require_no_blame(gateway: Dataplane, card: Card) -> None:
    assert card.stats()["corrupt"] == 0
    assert metric(gateway, card, "errors_total") == metric(gateway, card, "reconnects_total") == 0


@pytest.mark.gate
def test_large_values_are_written_locally_and_exactly(rig: Rig, backend: str) -> None:
    card = rig.card(rig.files(3), f"--max-value={MAX_VALUE}")
    gateway = rig.gateway(card, storage_backend=backend)
    client = rig.client(gateway, ALICE)
    region = canary_buffer(client, 4 * MIB)
    # The last two lengths are stored in fragments.
    for length in (THRESHOLD, THRESHOLD + 1, 3 * THRESHOLD + 513, MAX_VALUE, 3 * MAX_VALUE + 777):
        for start in (0, 4096 + 3):
            before = metric(gateway, card, "local_written_bytes_total")
            key, request = submit_value(client, region[start : start + length])
            assert request.result() == [Status.OK]
            assert metric(gateway, card, "local_written_bytes_total") - before >= length
            assert hits(client, ALICE, key, canary_buffer(client, length))

    local = card.stats()["stores_local"]
    assert hits(client, ALICE, store(client, ALICE, THRESHOLD - 1), canary_buffer(client, THRESHOLD - 1))
    assert card.stats()["stores_local"] == local
    store(client, ALICE, THRESHOLD)
    assert card.stats()["stores_local"] == local + 1, "a PUT through the arena is local too"


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_card_gets_no_memory_of_an_encrypted_namespace(rig: Rig, is_encrypted: bool) -> None:
    """Threat model: a card cannot see the engine's keys, or encrypted values."""
    card = rig.card(rig.files(1), capacity=CAPACITY)
    secrets = write_secrets(rig.directory)
    gateway = rig.gateway(card, namespace_secrets=secrets, namespaces={ALICE.name: {"encrypt": is_encrypted}})
    client = rig.client(gateway, ALICE, secret=ALICE.secret)
    assert hits(client, ALICE, store(client, ALICE), canary_buffer(client))
    assert card.stats()["stores_local"] == (0 if is_encrypted else 1)


@pytest.mark.usefixtures("steady_memory")
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_backlog_is_written_locally_from_the_gateways_own_memory(rig: Rig, is_encrypted: bool) -> None:
    card = rig.card(rig.files(1), f"--max-value={MAX_VALUE}", capacity=CAPACITY)
    settings: dict[str, Any] = {
        "namespace_secrets": write_secrets(rig.directory),
        "namespaces": {ALICE.name: {"encrypt": is_encrypted}},
    }
    gateway = rig.gateway(card, memory_tier_size=32 * MIB, **settings)
    client = rig.client(gateway, ALICE, secret=ALICE.secret, immutable_values=True)
    gateway.wait_for_memory_pages(30 * MIB)
    # The last length is stored in fragments.
    lengths = dict(zip(random_keys(3), (THRESHOLD, 3 * THRESHOLD + 513, 3 * MAX_VALUE + 777), strict=True))
    values = [ALICE.value(key, length) for key, length in lengths.items()]
    request = client.submit_put(list(lengths), values, anchor="prompt", memory_only=True)
    assert request.result() == [Status.NOT_STORED] * 3
    assert request.memory_keys == b"\1" * 3
    gateway.wait_counter("stored", 3)
    assert metric(gateway, card, "local_written_bytes_total") >= sum(lengths.values())

    reader = rig.client(rig.gateway(card, **settings), ALICE, secret=ALICE.secret)
    assert all(hits(reader, ALICE, key, canary_buffer(reader, length)) for key, length in lengths.items())


@pytest.mark.parametrize(
    ("launcher", "state", "local"), [("bench.without_io_uring", "on", 1), ("bench.as_remote", "remote", 0)]
)
def test_local_writes_need_the_socket_but_no_io_uring(
    rig: Rig, launcher: str, state: str, local: int
) -> None:
    card = rig.card(rig.files(1), capacity=CAPACITY)
    client = rig.client(rig.gateway(card, launcher=python_module(launcher), expect=state), ALICE)
    assert hits(client, ALICE, store(client, ALICE), canary_buffer(client))
    assert card.stats()["stores_local"] == local


def test_card_that_is_short_of_descriptors_takes_the_values_over_tcp(rig: Rig) -> None:
    card = rig.card(rig.files(1), capacity=CAPACITY, launcher=["prlimit", "--nofile=79"])
    gateway = rig.gateway(card, thread_pool_size=1)
    client = rig.client(gateway, ALICE)
    keys = random_keys(30)
    # The delay makes the card hold the sources, of which it has descriptors for only three.
    card.fault("store", "delay", "ms=200")
    assert client.put(keys, [ALICE.value(key, THRESHOLD) for key in keys]) == [Status.OK] * len(keys)
    assert 0 < card.stats()["stores_local"] < len(keys)
    buffer = canary_buffer(client, THRESHOLD)
    assert all(hits(client, ALICE, key, buffer) for key in keys)
    require_no_blame(gateway, card)


@pytest.mark.parametrize("damage", ["changed", "shrunk", "hole"])
def test_memory_that_changes_during_the_write_costs_only_its_store(
    rig: Rig, shared_file: IO[bytes], damage: str
) -> None:
    """Threat model: a tenant cannot harm a card or its drives with memory that changes, shrinks or stalls
    during a local write.
    """
    drives = rig.files(1)
    card = rig.card(drives, capacity=CAPACITY)
    gateway = rig.gateway(card, io_timeout_ms=NO_TIMEOUT_MS)
    client = rig.client(gateway, ALICE)
    buffer = register(client, shared_file)
    key, request = submit_to_stopped_card(gateway, card, client, buffer)
    os.pwrite(shared_file.fileno(), CANARY * 100, 0)
    if damage != "changed":
        shared_file.truncate(VALUE_BYTES // 2)
    if damage == "hole":
        shared_file.truncate(VALUE_BYTES)
    card.resume()

    assert request.result() == [Status.NOT_STORED]
    other = rig.client(gateway, ALICE)
    assert other.exists([key]) == [False]
    assert hits(other, ALICE, store(other, ALICE), canary_buffer(other))
    assert not drives_contain(drives, CANARY * 100)
    if damage == "hole":
        assert os.fstat(shared_file.fileno()).st_blocks * 512 < VALUE_BYTES, "the card allocated the hole"
    require_no_blame(gateway, card)


@pytest.mark.root
def test_memory_that_stalls_costs_only_its_store(rig: Rig, shared_file: IO[bytes]) -> None:
    """Threat model: a tenant cannot harm a card or its drives with memory that changes, shrinks or stalls
    during a local write.
    """
    card = rig.card(rig.files(1), capacity=CAPACITY)
    gateway = rig.gateway(card, thread_pool_size=1)
    client, other = rig.client(gateway, ALICE), rig.client(gateway, BOB)
    with stalled_reads(Path(shared_file.name)):
        buffer = register(client, shared_file)
        key, request = submit_value(client, buffer)
        assert request.result() == [Status.NOT_STORED]
        assert hits(other, BOB, store(other, BOB), canary_buffer(other))
        assert card.stats()["stores_local"] == 0, "the card must refuse local writes while a copy is stalled"
        assert client.is_busy(buffer)
    wait_until(lambda: not client.is_busy(buffer), "the release")
    assert client.exists([key]) == [False]

    def writes_locally() -> bool:
        store(other, BOB)
        return metric(gateway, card, "local_puts_total") > 0

    wait_until(writes_locally, "a local write")
    require_no_blame(gateway, card)


@pytest.mark.root
def test_card_that_pauses_during_a_copy_keeps_the_store(rig: Rig, shared_file: IO[bytes]) -> None:
    size = 10 * MIB
    card = rig.card(rig.files(1), capacity=2048 * MIB)
    gateway = rig.gateway(card)
    client = rig.client(gateway, ALICE)
    shared_file.truncate(size)
    # The brief stall only makes sure that the pause begins during the copy.
    with stalled_reads(Path(shared_file.name)) as has_stalled_read:
        key, request = submit_value(client, client.register(mmap.mmap(shared_file.fileno(), size)).view)
        wait_until(has_stalled_read, "the copy")
        os.kill(card.pid, signal.SIGSTOP)
    time.sleep(1.3)
    card.resume()
    assert request.result() == [Status.OK]
    assert card.stats()["stores_local"] == 1
    assert hits(client, ALICE, key, canary_buffer(client, size))


@pytest.mark.parametrize("card_fate", ["SIGCONT", "SIGKILL"])
@pytest.mark.parametrize("event", ["connection-closes", "session-closes", "gateway-dies"])
def test_buffer_is_busy_until_the_card_cannot_read_it(rig: Rig, event: str, card_fate: str) -> None:
    card = rig.card(rig.files(1), capacity=CAPACITY)
    gateway = rig.gateway(card, io_timeout_ms=2000, io_timeout_strikes=1)
    client = rig.client(gateway, ALICE)
    buffer = canary_buffer(client)
    _, request = submit_to_stopped_card(gateway, card, client, buffer)

    if event == "session-closes":
        client.close()
    if event == "gateway-dies":
        gateway.running.kill()
        gateway.start()
        wait_until(lambda: client.connected, "a new session")
    else:
        wait_until(lambda: metric(gateway, card, "queue_depth") == 0, "the connection to the card closes")
    assert request.result() != [Status.OK]
    assert client.is_busy(buffer)

    if card_fate == "SIGKILL":
        card.kill()
    else:
        card.resume()
    wait_until(lambda: not client.is_busy(buffer), "the release")


def test_card_can_only_read_the_memory_and_keeps_none(rig: Rig, shared_file: IO[bytes]) -> None:
    """Threat model: a card cannot write to the memory that it receives for a local write, unless the file's
    permissions allow the card's user to. akv's own buffers allow only their owner.
    """
    card = rig.card(rig.files(1), capacity=CAPACITY)
    gateway = rig.gateway(card, io_timeout_ms=NO_TIMEOUT_MS)
    client = rig.client(gateway, ALICE)
    card.fault("store", "delay", f"ms={NO_TIMEOUT_MS}")
    submit_value(client, register(client, shared_file))

    def modes() -> list[str]:
        return [file.mode for file in psutil.Process(card.pid).open_files() if file.path == shared_file.name]

    assert wait_until(modes, "the card has the file") == ["r"]
    assert shared_file.name not in Path(f"/proc/{card.pid}/maps").read_text()
    client.close()
    gateway.apply([])
    for pid in (card.pid, gateway.running.pid):
        wait_until(lambda: shared_file.name not in open_files(pid), "the file is closed")  # noqa: B023


def test_store_without_a_source_is_refused(rig: Rig) -> None:
    """A host on the network can set the option of a local Store, but cannot pass any memory.

    Threat model: a gateway cannot make a card on another host read any memory.
    """
    card = rig.card(rig.files(1), capacity=CAPACITY)
    local_store = nvme.sqe(nvme.STORE, nsid=1, cdw2=1, cdw=(VALUE_BYTES, 1 | STORE_LOCAL << 8))
    with card.host() as host:
        assert host.queue().command(local_store).status == SOURCE_REFUSED
    assert card.stats()["keys"] == 0


@pytest.mark.root
@pytest.mark.unavailable(unavailable_reason())
def test_hung_drive_keeps_no_buffer_after_the_connection_closes(rig: Rig) -> None:
    drives = rig.loop_devices(2)
    throttle = rig.throttle(drives)
    card = rig.card(drives, f"--max-value={2 * MAX_VALUE}", launcher=throttle.launcher)
    gateway = rig.gateway(card, io_timeout_ms=2000, io_timeout_strikes=1)
    client = rig.client(gateway, ALICE)
    buffer = canary_buffer(client)
    throttle.limit(bytes_per_s=1)
    key, request = submit_value(client, buffer)
    assert request.result() != [Status.OK]
    wait_until(lambda: not client.is_busy(buffer), "the release")
    fill_with_canary(buffer)

    throttle.limit()
    wait_until(lambda: hits(client, ALICE, key, buffer), "the value that was submitted")
    assert not drives_contain(drives, CANARY * 100)
