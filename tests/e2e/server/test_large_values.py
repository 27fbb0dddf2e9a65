"""A value that is too large is refused with its size and the limit, and costs no other value."""

from __future__ import annotations

import os
from pathlib import Path

import akv_client
import pytest
from akv_client import Client, Status

from tests.support.blocks import KIB, MIB, count_hits, random_keys, store_blocks
from tests.support.procs import wait_until
from tests.support.server_user import RunningServer, ServerUser

DRIVE_BYTES = 32 * MIB
BLOCK_BYTES = 256 * KIB


def connect(server: RunningServer, name: str) -> Client:
    return akv_client.connect(server.directory / "gateway.sock", namespace=name, strict=True, timeout=60)


def is_kept(client: Client, size: int) -> bool:
    """Store a value. Assert that it is readable if it was accepted, and absent otherwise."""
    blocks = {random_keys(1)[0]: os.urandom(size)}
    [status] = client.put(list(blocks), list(blocks.values()))
    assert status in (Status.OK, Status.TOO_LARGE)
    assert count_hits(client, blocks) == sum(client.exists(list(blocks))) == (status is Status.OK)
    return status is Status.OK


def wait_alarm(server: RunningServer, size: int) -> dict[str, str]:
    def find() -> dict[str, str] | None:
        alarms = (alarm for alarm in server.status()["alarms"] if alarm["name"] == "value-too-large")
        return next((alarm for alarm in alarms if f"a value of {size} bytes" in alarm["text"]), None)

    return wait_until(find, "the alarm", processes=[server.program])


def test_a_value_above_the_setting_is_explained(short_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    user = ServerUser(short_path)
    setting = {"AKV_CONFIG_MAX_VALUE_SIZE": str(MIB)}
    with user.serve(f"--capacity={DRIVE_BYTES}", environment=setting) as server:
        with connect(server, "team") as client:
            assert is_kept(client, MIB)
            assert server.status()["health"] == "healthy"
            for size in (2 * MIB, 3 * MIB, MIB + 1):
                assert client.for_tenant("acme").put([b"key"], [bytes(size)]) == [Status.TOO_LARGE]
        alarm = wait_alarm(server, 3 * MIB)
        assert (
            f"namespace team was not stored, because it exceeds max_value_size, which is {MIB}"
            in alarm["text"]
        )
        assert f"max_value_size to at least {3 * MIB}" in alarm["remedy"]
        assert alarm["text"] in user.akv("status", "--dir", server.directory).stdout
    [line] = (line for line in caplog.messages if "max_value_size" in line)
    assert f"a value has {2 * MIB} bytes, and the setting is {MIB}" in line


@pytest.mark.parametrize("drives", ["a", "abc"])
def test_a_value_may_take_half_of_a_full_card(
    short_path: Path, drives: str, caplog: pytest.LogCaptureFixture
) -> None:
    user = ServerUser(short_path)
    capacity = DRIVE_BYTES * len(drives)
    with (
        user.serve(f"--capacity={DRIVE_BYTES}", "--memory-tier=off", *map(user.folder, drives)) as server,
        connect(server, "only") as client,
    ):
        for _ in range(capacity // MIB):
            store_blocks(client, 4, BLOCK_BYTES)
        blocks = store_blocks(client, 8, BLOCK_BYTES)
        replaced = next(iter(blocks))
        statuses = client.put([replaced, b"small"], [bytes(capacity - MIB), b"value"])
        assert statuses == [Status.TOO_LARGE, Status.OK]
        assert not is_kept(client, capacity // 2 + 1)
        assert count_hits(client, blocks) == len(blocks)
        assert client.stats()["puts_too_large"] == 2
        assert all(is_kept(client, capacity // 2) for _ in range(3))
        assert "raise --capacity" in wait_alarm(server, capacity - MIB)["remedy"]
    assert f"a value has {capacity - MIB} bytes; raise --capacity" in caplog.text


def test_a_value_must_fit_the_share_of_its_namespace(short_path: Path) -> None:
    user = ServerUser(short_path)
    with (
        user.serve(f"--capacity={DRIVE_BYTES}", "--memory-tier=off") as server,
        connect(server, "first") as first,
        connect(server, "second") as second,
        connect(server, "large") as large,
    ):
        blocks: dict[Client, dict[bytes, bytes]] = {first: {}, second: {}}
        for _ in range(DRIVE_BYTES // MIB):
            for client, stored in blocks.items():
                stored.update(store_blocks(client, 4, BLOCK_BYTES))

        def held() -> list[int]:
            return [sum(client.exists(list(stored))) for client, stored in blocks.items()]

        before = held()
        assert not is_kept(large, DRIVE_BYTES // 2)
        assert not is_kept(large, DRIVE_BYTES // 6 + 1)
        assert held() == before
        assert "share" in wait_alarm(server, DRIVE_BYTES // 2)["text"]
        assert all(is_kept(large, DRIVE_BYTES // 6) for _ in range(3))
