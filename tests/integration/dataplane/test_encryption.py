"""Authenticated and encrypted namespaces against an attacker who can read and write the card."""

from __future__ import annotations

import os
import signal
import struct
from collections.abc import Callable, Iterator
from hashlib import blake2b

import pytest
from akv_client import Client, Status
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tests.support.blocks import count_hits, random_keys, region_buffers, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.nvme_tcp import Queue
from tests.support.nvme_wire import crc32c
from tests.support.procs import Program, mark_logs
from tests.support.softcard import Card

SECRET = bytes(range(32))
MAX_VALUE = 64 << 10
ENVELOPE = 64
NONCE, TAG, CHECK = 16, 28, 44  # offsets in the envelope
NAMESPACES = {"vault": True, "rl": True, "signed": False, "signed-rl": False}  # encrypted or not


@pytest.fixture(scope="module")
def card(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Card]:
    with Card(tmp_path_factory.mktemp("card"), "127.0.0.1", extra=["--max-value", str(MAX_VALUE)]) as started:
        yield started


@pytest.fixture(scope="module")
def dataplane(card: Card, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    directory = tmp_path_factory.mktemp("gateway")
    secrets = directory / "secrets.yaml"
    secrets.touch(0o600)
    secrets.write_text("".join(f'{name}: "{SECRET.hex()}"\n' for name in NAMESPACES))
    with Dataplane(
        directory,
        namespace_secrets=str(secrets),
        namespaces={"vault": {"encrypt": True}, "rl": {"encrypt": True}},
    ) as started:
        started.apply([TestCard.of(card)])
        yield started


@pytest.fixture(params=["vault", "signed"])
def namespace(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def client(dataplane: Dataplane, namespace: str) -> Iterator[Client]:
    with dataplane.client(namespace, secret=SECRET) as connected:
        yield connected


@pytest.fixture
def attacker(card: Card) -> Iterator[Queue]:
    with card.host() as host:
        yield host.queue()


def put_and_list(client: Client, attacker: Queue, key: bytes, value: bytes) -> list[tuple[bytes, bytes]]:
    """Store a block, and return the card key and the bytes on the card of each of its fragments."""
    before = set(attacker.list_keys(buffer=MAX_VALUE))
    assert client.put([key], [value]) == [Status.OK]
    new = set(attacker.list_keys(buffer=MAX_VALUE)) - before
    found = [(card_key, attacker.retrieve(card_key, MAX_VALUE).data) for card_key in new]
    # After an earlier forgery, the gateway probes the card with a value that has no envelope.
    fragments = [(card_key, stored) for card_key, stored in found if stored.startswith(b"AKVE")]
    return sorted(fragments, key=lambda fragment: fragment[1][6])


def put_and_intercept(client: Client, attacker: Queue, key: bytes, value: bytes) -> tuple[bytes, bytes]:
    """Like `put_and_list`, for a block of one fragment."""
    [fragment] = put_and_list(client, attacker, key, value)
    return fragment


def with_payload(stored: bytes, payload: bytes) -> bytes:
    """Replace a value's payload, and repair its length and both checksums."""
    envelope = stored[:52] + struct.pack("<II", len(payload), crc32c(payload))
    return envelope + struct.pack("<I", crc32c(envelope)) + payload


def derive(secret: bytes, *fields: bytes) -> bytes:
    data = b"".join(struct.pack("<I", len(field)) + field for field in fields)
    return blake2b(data, key=secret, digest_size=32).digest()


@pytest.mark.parametrize("size", [1, 5000, MAX_VALUE - ENVELOPE, MAX_VALUE - ENVELOPE + 1, 5 * MAX_VALUE + 3])
def test_values_round_trip_on_every_path(
    dataplane: Dataplane, namespace: str, client: Client, card: Card, size: int
) -> None:
    blocks = store_blocks(client, 3, size)
    keys, values = list(blocks), list(blocks.values())
    assert client.match_prefix(keys) == 3
    if size > 1:
        (short,) = client.get(keys[:1], [bytearray(size - 1)])
        assert (short.status, short.length) == (Status.TOO_SMALL, size)

    buffers = region_buffers(client, 6, size + 10)  # Each key twice.
    assert {(result.status, result.length) for result in client.get(keys * 2, buffers)} == {(Status.OK, size)}
    assert [bytes(buffer) for buffer in buffers] == [value + bytes(10) for value in values * 2]
    with dataplane.client(namespace, secret=SECRET, tcp=True) as inline:
        assert count_hits(inline, blocks) == 3

    stored, duplicates = card.stats()["keys"], dataplane.counter("puts_duplicate")
    assert client.put(keys, values) == [Status.OK] * 3
    assert card.stats()["keys"] == stored
    assert dataplane.counter("puts_duplicate") == duplicates + 3
    blocks[keys[0]] = flip(values[0], 0)
    assert client.put(keys[:1], [blocks[keys[0]]]) == [Status.OK]
    assert count_hits(client, blocks) == 3
    assert all(client.delete(keys))
    assert count_hits(client, blocks) == 0


def test_the_card_holds_the_documented_value_and_nothing_else(
    client: Client, namespace: str, attacker: Queue
) -> None:
    """Threat model: a card cannot see the engine's keys, or encrypted values."""
    key, value = os.urandom(32), os.urandom(1000)
    _, stored = put_and_intercept(client, attacker, key, value)
    secret, nonce, tag = SECRET, stored[NONCE:TAG], stored[TAG:CHECK]
    if NAMESPACES[namespace]:
        secret = derive(secret, b"akv-encrypted-1", namespace.encode())
    secret = derive(secret, b"akv-seal-1", namespace.encode())
    gcm = AESGCM(derive(secret, b"akv-value-1", key))
    if NAMESPACES[namespace]:
        assert not any(part in stored for part in (value[:8], struct.pack("<I", crc32c(value))))
        assert gcm.decrypt(nonce, stored[ENVELOPE:] + tag, None) == value
    else:
        assert (stored[ENVELOPE:], gcm.encrypt(nonce, b"", value)) == (value, tag)
    assert stored[CHECK : CHECK + 4] == derive(secret, b"akv-check-1", key + struct.pack("<I", 1000))[:4]
    assert key[:8] not in stored

    client.delete([key])
    assert nonce not in put_and_intercept(client, attacker, key, value)[1]


def flip(payload: bytes, index: int) -> bytes:
    changed = bytearray(payload)
    changed[index] ^= 1
    return bytes(changed)


# From the stored value, another block's and the engine key. The checksums are repaired afterwards.
FORGERIES: dict[str, Callable[[bytes, bytes, bytes], bytes]] = {
    "payload": lambda own, *_: flip(own, ENVELOPE + 5),
    "nonce": lambda own, *_: flip(own, NONCE),
    "tag": lambda own, *_: flip(own, TAG),
    "check": lambda own, *_: flip(own, CHECK),
    "shortened": lambda own, *_: own[: ENVELOPE + 100],
    "longer than the buffer": lambda own, *_: own + b"more",
    "another payload": lambda own, other, _: own[:ENVELOPE] + other[ENVELOPE:],
    "another block": lambda _, other, __: other,
    "without a seal": lambda own, _, key: own[:NONCE] + key + own[NONCE + 32 :],
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forged_value_is_a_counted_miss_and_can_be_stored_again(
    dataplane: Dataplane, client: Client, attacker: Queue, forgery: str
) -> None:
    """Threat model: a card cannot forge, edit, swap or replay a value of a namespace with a secret."""
    (key, other_key), value = random_keys(2), os.urandom(1000)
    card_key, stored = put_and_intercept(client, attacker, key, value)
    _, other = put_and_intercept(client, attacker, other_key, os.urandom(1000))
    assert with_payload(stored, stored[ENVELOPE:]) == stored
    forged = FORGERIES[forgery](stored, other, key)
    forged = with_payload(forged, forged[ENVELOPE:])
    attacker.store(card_key, forged)

    misses, buffers = dataplane.counter("miss_authentication"), region_buffers(client, 1, 1000)
    assert client.get([key], buffers)[0].status == Status.MISS
    assert buffers[0] == bytes(1000)
    assert dataplane.counter("miss_authentication") == misses + 1
    assert client.exists([key]) == [False]

    attacker.store(card_key, forged)
    client.put([key], [value])
    assert count_hits(client, {key: value}) == 1


@pytest.mark.parametrize("forgery", ["edited", "reordered", "of another block"])
def test_forged_fragments_are_a_miss(client: Client, attacker: Queue, forgery: str) -> None:
    """Threat model: a card cannot forge, edit, swap or replay a value of a namespace with a secret."""

    def store(key: bytes) -> list[tuple[bytes, bytes]]:
        return put_and_list(client, attacker, key, os.urandom(size))

    (key, other_key), size = random_keys(2), 3 * (MAX_VALUE - 4096)
    (_, (card_key, second), (last_key, last)), others = store(key), store(other_key)
    # CRC-32C is linear, so adding its polynomial to a payload keeps every checksum.
    polynomial = int.from_bytes(bytes.fromhex("f176ec0501"), "little")
    edited = (int.from_bytes(second[-5:], "little") ^ polynomial).to_bytes(5, "little")
    assert crc32c(edited) == crc32c(second[-5:])
    payloads = {"edited": second[:-5] + edited, "reordered": last, "of another block": others[1][1]}
    attacker.store(card_key, second[:ENVELOPE] + payloads[forgery][ENVELOPE:])
    if forgery == "reordered":
        attacker.store(last_key, last[:ENVELOPE] + second[ENVELOPE:])
    assert client.get([key], [bytearray(size)])[0].status == Status.MISS
    assert client.exists([key]) == [False]


def test_values_cannot_be_replayed_across_a_clear_or_a_namespace(
    dataplane: Dataplane, client: Client, namespace: str, attacker: Queue
) -> None:
    """Threat model: a card cannot forge, edit, swap or replay a value of a namespace with a secret."""
    key = os.urandom(32)
    with dataplane.client("rl" if NAMESPACES[namespace] else "signed-rl", secret=SECRET) as victim:
        recorded = [put_and_intercept(writer, attacker, key, b"old")[1] for writer in (client, victim)]
        victim.delete([key])
        for old in recorded:
            card_key, stored = put_and_intercept(victim, attacker, key, b"new")
            attacker.store(card_key, with_payload(old[:48] + stored[48:], old[ENVELOPE:]))
            assert victim.get([key], [bytearray(3)])[0].status == Status.MISS
            victim.clear_namespace()


def test_a_request_for_encryption_is_never_silently_ignored(dataplane: Dataplane) -> None:
    dataplane.settings["namespaces"]["valut"] = {"encrypt": True}
    with Program(dataplane.command(), name="akv-dataplane") as misspelt:
        assert misspelt.wait_exit() == 2
        assert "'valut'" in misspelt.tail()
    mark = mark_logs()
    os.kill(dataplane.running.pid, signal.SIGHUP)
    assert "'valut'" in dataplane.running.wait_event("Reload failed", after=mark)["problems"][0]
