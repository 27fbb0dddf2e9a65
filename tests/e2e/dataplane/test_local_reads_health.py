"""Local reads count for a drive's health, for eviction and for fairness, as the card's own reads do."""

from __future__ import annotations

import os
import re
import struct
from pathlib import Path

import pytest
from akv_client import Status

from tests.support.blocks import KIB, MIB, MISS, region_buffers
from tests.support.local_reads import (
    DRIVE_BYTES,
    EACH_IO_ENGINE,
    ENVELOPE_BYTES,
    PAGE,
    VALUE_BYTES,
    Rig,
    canary_buffer,
    hits,
    hits_locally,
    metric,
    needs_throttles,
    store,
    write_secrets,
)
from tests.support.loop_devices import set_plugged, write_at
from tests.support.procs import mark_logs, wait_until
from tests.support.tenant_values import ALICE, BOB, CANARY, Tenant

pytestmark = [*needs_throttles(), EACH_IO_ENGINE]


def damage_new_value(drive: Path, before: bytes, segment: int) -> None:
    """Flip one bit in a segment of the only value that the drive has gained since it held `before`."""
    after = drive.read_bytes()
    # The byte after the version has the flags, which depend on the namespace's secret.
    envelope = re.compile(b"AKVE\x02." + re.escape(struct.pack("<H", segment)), re.DOTALL)
    [payload] = [
        at
        for at in range(PAGE, len(after), PAGE)
        if envelope.match(after, at - ENVELOPE_BYTES) and after[at - PAGE : at] != before[at - PAGE : at]
    ]
    offset = payload + VALUE_BYTES // 2
    write_at(drive, offset, bytes([after[offset] ^ 1]))
    with drive.open("rb") as file:
        os.fsync(file.fileno())


@pytest.mark.parametrize("path", [pytest.param("local", marks=pytest.mark.gate), "card"])
def test_damaged_value_is_a_miss_and_can_be_stored_again(rig: Rig, path: str) -> None:
    signed, encrypted = ALICE, BOB
    [drive] = rig.files(1)
    # It never fills, so it moves no value.
    card = rig.card([drive], "--max-value=1100K", capacity=96 * MIB)
    plain_gateway = rig.gateway(card)
    sealing_gateway = rig.gateway(
        card, namespace_secrets=write_secrets(rig.directory), namespaces={encrypted.name: {"encrypt": True}}
    )
    plain = Tenant("plain", ALICE.first_byte)
    clients = {
        plain: rig.client(plain_gateway, plain),
        signed: rig.client(sealing_gateway, signed, secret=signed.secret),
        encrypted: rig.client(sealing_gateway, encrypted, secret=encrypted.secret),
    }
    # A whole value, and the first and the last segment of a larger one.
    damages = [(VALUE_BYTES, 0), (3 * VALUE_BYTES, 0), (3 * VALUE_BYTES, 2)]
    start = 0 if path == "local" else 64  # A local read needs a buffer that is aligned to 128 bytes.
    for tenant, client in clients.items():
        for size, segment in damages:
            case = f"{tenant.name}, {size} bytes, segment {segment}"
            before, corrupt = drive.read_bytes(), card.stats()["corrupt"]
            key = store(client, tenant, size)
            damage_new_value(drive, before, segment)
            buffer = canary_buffer(client, start + size)[start:]

            assert client.get([key], [buffer]) == [MISS], case
            # Intact segments may arrive, but no byte of the damaged record stays.
            blank = bytes(buffer).count(0) + bytes(buffer).count(CANARY)
            assert blank >= VALUE_BYTES, case
            assert card.stats()["corrupt"] == corrupt + 1, case
            assert client.put([key], [tenant.value(key, size)]) == [Status.OK], case
            assert hits(client, tenant, key, buffer), case
    assert (card.stats()["retrieves_lent"] > 0) == (path == "local")


@pytest.mark.gate
def test_drive_whose_reads_fail_is_reported_and_recovers(rig: Rig) -> None:
    drives = rig.loop_devices(3)
    card = rig.card(drives, "--drive-wait-s=600")
    gateway = rig.gateway(card)
    client = rig.client(gateway, ALICE)
    key, spared = store(client, ALICE), store(client, ALICE)
    buffer = canary_buffer(client)

    mark = mark_logs()
    set_plugged(drives[1], plugged=False)
    assert not hits(client, ALICE, key, buffer)
    # The card lends no record if its own I/O has failed first.
    assert metric(gateway, card, "local_read_errors_total") == card.stats()["retrieves_lent"]
    assert not client.is_busy(buffer)
    assert str(drives[1]) in card.wait_event("drive_failed", after=mark)["error"]

    mark = mark_logs()
    set_plugged(drives[1], plugged=True)
    assert card.wait_event("drive_recovered", after=mark)["path"] == str(drives[1])
    wait_until(lambda: hits_locally(gateway, card, client, ALICE, spared), "a local hit")
    wait_until(lambda: card.stats()["pinned_segments"] == 0, "no segment is pinned")


def test_slow_drive_is_found_under_local_reads_alone(rig: Rig) -> None:
    drives = rig.loop_devices(4, 64 * MIB)
    slow = drives[2]
    # In one cgroup, the card's self-test would wait behind the gateway's reads and reveal the drive itself.
    card_throttle, gateway_throttle = rig.throttle([slow]), rig.throttle([slow])
    card = rig.card(drives, "--drive-wait-s=600", capacity=64 * MIB, launcher=card_throttle.launcher)
    gateway = rig.gateway(card, launcher=gateway_throttle.launcher, io_timeout_ms=60_000)
    client = rig.client(gateway, ALICE)
    keys = [store(client, ALICE) for _ in range(8)]
    buffers = region_buffers(client, len(keys), VALUE_BYTES)
    mark = mark_logs()
    card_throttle.limit(bytes_per_s=4 * MIB)
    gateway_throttle.limit(bytes_per_s=4 * MIB)
    read_before = [drive["bytes_read"] for drive in card.stats()["drives"]]

    def restore() -> None:
        assert client.get(keys, buffers) == [(Status.OK, VALUE_BYTES)] * len(keys)

    restore()
    for drive, before in zip(card.stats()["drives"], read_before, strict=True):
        assert drive["bytes_read"] - before > len(keys) * VALUE_BYTES / len(drives) / 2

    def is_reported() -> bool:
        restore()
        return bool(card.events("drive_slow", after=mark))

    wait_until(is_reported, "the card reports a slow drive", every=0)
    assert [event["error"].split(":")[0] for event in card.events("drive_slow")] == [str(slow)]
    assert metric(gateway, card, "local_skipped_other_total") == 0


def test_local_read_counts_as_a_use_for_eviction(rig: Rig) -> None:
    card = rig.card(rig.files(3))
    gateway = rig.gateway(card)
    client = rig.client(gateway, ALICE)
    read, unread = store(client, ALICE), store(client, ALICE)
    buffer = canary_buffer(client)
    rounds = 3 * 3 * DRIVE_BYTES // VALUE_BYTES // 4
    for _ in range(rounds):
        for _ in range(4):
            store(client, ALICE)
        assert hits(client, ALICE, read, buffer)
    assert metric(gateway, card, "local_gets_total") == rounds
    assert client.exists([read, unread]) == [True, False]


def test_large_local_restore_does_not_starve_small_gets(rig: Rig) -> None:
    drives = rig.loop_devices(1, 128 * MIB)
    throttle = rig.throttle(drives)
    card = rig.card(drives, capacity=128 * MIB, launcher=throttle.launcher)
    gateway = rig.gateway(card, launcher=throttle.launcher, io_timeout_ms=120_000)
    alice, bob = rig.client(gateway, ALICE), rig.client(gateway, BOB)
    keys = [store(alice, ALICE) for _ in range(32)] * 16
    buffers = region_buffers(alice, len(keys), VALUE_BYTES)
    small_key, small_buffer = store(bob, BOB, 16 * KIB), canary_buffer(bob, 16 * KIB)

    throttle.limit(bytes_per_s=32 * MIB)
    restore = alice.submit_get(keys, buffers)
    wait_until(lambda: metric(gateway, card, "local_gets_total") > 16, "the restore is under way")
    for _ in range(5):
        assert hits(bob, BOB, small_key, small_buffer)
    assert not restore.done
    throttle.limit()
    assert restore.result() == [(Status.OK, VALUE_BYTES)] * len(keys)
    assert metric(gateway, card, "local_gets_total") > len(keys) / 2
