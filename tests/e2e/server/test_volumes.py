"""`akv serve` on a network volume without fallocate, which becomes full."""

from __future__ import annotations

import errno
import io
import json
import os
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path

import akv_client
import pytest

from controlplane.gateway.server_paths import ServerPaths
from controlplane.server.drives.plan import CARD_FILE
from tests.support.akv_command import START_TIMEOUT, run_akv, start_akv
from tests.support.blocks import count_hits, random_keys, store_blocks
from tests.support.procs import START, wait_until
from tests.support.volume import Call, NetworkVolume

pytestmark = pytest.mark.programs("cc")


@contextmanager
def serving(state: Path, volume: NetworkVolume, *arguments: object) -> Iterator[akv_client.Client]:
    with start_akv("serve", "--dir", state, "--memory-tier=off", *arguments, **volume.environment) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with akv_client.connect(
            ServerPaths.inside(state).gateway_socket, namespace="n", timeout=60
        ) as client:
            yield client
        os.kill(server.pid, signal.SIGINT)
        assert server.wait_exit() == 0


def alarms(state: Path) -> list[tuple[str, str]]:
    with redirect_stdout(io.StringIO()) as output:
        run_akv("status", "--dir", state, "--json", "--timeout=60")
    return [(alarm["name"], alarm["text"]) for alarm in json.loads(output.getvalue())["alarms"]]


def wait_full(state: Path, client: akv_client.Client, error: int, files: Sequence[Path]) -> None:
    def is_reported() -> bool:
        client.put(random_keys(1), [bytes(1 << 20)])
        found = alarms(state)
        return len(found) > 0 and all(name == "drive-full" for name, _ in found)

    wait_until(is_reported, "the alarm drive-full", START_TIMEOUT, every=0.2)
    for _, text in alarms(state):
        assert text.endswith(os.strerror(error))
        assert Path(text.partition(":")[0]) in files


@pytest.mark.parametrize(
    ("call", "error", "names", "options"),
    [
        pytest.param("fdatasync", errno.EDQUOT, "a", (), marks=pytest.mark.gate),
        ("pwritev", errno.ENOSPC, "ab", ("--capacity=1G", "--drive-wait=1")),
    ],
)
def test_full_volume_serves_its_hits_and_stores_again(
    short_path: Path, call: Call, error: int, names: str, options: Sequence[str]
) -> None:
    volume = NetworkVolume(short_path / "volume")
    state = short_path / "state"
    drives = [volume.path / name for name in names]
    for drive in drives:
        drive.mkdir()
    files = [drive / CARD_FILE for drive in drives]
    with ExitStack() as full:
        with serving(state, volume, *drives, *options) as client:
            blocks = store_blocks(client, 8, 1 << 20)
            sizes = [file.stat().st_size for file in files]
            assert all(
                file.stat().st_blocks * 512 < 64 << 20 < file.stat().st_size <= 64 << 30 for file in files
            )
            full.enter_context(volume.failing(call, error))
            wait_full(state, client, error, files)
            assert count_hits(client, blocks) == len(blocks)
            if len(files) > 1:  # Outlast --drive-wait, and the self-tests that would fail a drive.
                for _ in range(6):
                    time.sleep(1)
                    assert {name for name, _ in alarms(state)} == {"drive-full"}
        with serving(state, volume, *drives, *options) as client:
            assert {name for name, _ in alarms(state)} == {"drive-full"}
            assert count_hits(client, blocks) == len(blocks)
            full.close()
            wait_until(
                lambda: not alarms(state), "the alarm clears without traffic", START_TIMEOUT, every=0.2
            )
            blocks |= store_blocks(client, 8, 1 << 20)
            assert count_hits(client, blocks) == len(blocks)
    assert [file.stat().st_size for file in files] == sizes
