"""Operating one server: its settings, its statistics, clears, and a full disk."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import akv_client
import pytest

from akv.cli.replay.replayer import Replayer
from controlplane.base.programs import find_program, free_port
from controlplane.gateway.server_paths import ServerPaths
from tests.support.akv_command import START_TIMEOUT, start_akv
from tests.support.blocks import count_hits, random_keys, store_blocks
from tests.support.procs import START, Program, python_environment, python_module

# A lookup must not skip the card because the machine is busy.
PATIENT = {"AKV_CONFIG_LOOKUP_TIMEOUT_MS": "60000"}


@contextmanager
def serving(directory: Path, *options: object) -> Iterator[Program]:
    with start_akv("serve", "--dir", directory, "--capacity", "16M", *options, **PATIENT) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        yield server
        assert server.stop() == 0


def connect(directory: Path, namespace: str, **options: Any) -> akv_client.Client:
    return akv_client.connect(
        directory / "gateway.sock", namespace=namespace, strict=True, timeout=60, **options
    )


def clustercli(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    options = (f"--host=unix:{ServerPaths.inside(directory).api_socket}", "--output=json", "--timeout=60")
    command = python_module("clustercli", *options, *arguments)
    return subprocess.run(
        command, env=python_environment({}), capture_output=True, text=True, timeout=120, check=False
    )


def query(directory: Path, *arguments: str) -> Any:
    result = clustercli(directory, *arguments)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def test_stats_count_the_first_requests_at_once(short_path: Path) -> None:
    with serving(short_path), connect(short_path, "chat") as client:
        keys = random_keys(10)
        for _ in range(4):
            Replayer(client, 4096).serve(keys)
        total = query(short_path, "stats")["cluster"]["total"]
    assert (total["blocks"], total["hit_ratio"], total["read_bytes"]) == (40, 0.75, 30 * 4096)
    assert total["missed_blocks"] == {"lookup_absent": 10}


@pytest.mark.gate
def test_a_clear_hides_one_namespace_and_survives_a_restart(short_path: Path) -> None:
    with serving(short_path), connect(short_path, "old") as old, connect(short_path, "kept") as kept:
        old_blocks = store_blocks(old, 4)
        kept_blocks = store_blocks(kept, 4)
        cleared = query(short_path, "namespace", "clear", "old")
        assert cleared["gateways"] == 1
        assert cleared["cleared"] > 0
        assert count_hits(old, old_blocks) == 0
        new_blocks = store_blocks(old, 4)
        assert clustercli(short_path, "namespace", "clear", "mistyped").returncode == 1
        assert "the name" in clustercli(short_path, "namespace", "clear", "").stderr
        assert "needs a cluster" in clustercli(short_path, "namespace", "prune", "--yes").stderr
    with serving(short_path), connect(short_path, "old") as old, connect(short_path, "kept") as kept:
        assert count_hits(old, old_blocks) == 0
        assert count_hits(old, new_blocks) == count_hits(kept, kept_blocks) == 4
        listed = query(short_path, "namespace", "list")["namespaces"]
        assert [namespace["name"] for namespace in listed] == ["kept", "mistyped", "old"]
        # Only the list asks the cards for sizes.
        check = {"used": True, "doubt": "", "similar_names": []}
        assert listed[2] | {"used_bytes": None, "cleared_bytes": None} | check == cleared


def test_options_reach_the_gateway_and_secrets_close_the_api(short_path: Path, tmp_path: Path) -> None:
    secret = bytes(range(32))
    secrets = tmp_path / "namespaces.yaml"
    secrets.touch(0o600)
    secrets.write_text(f'payroll: "{secret.hex()}"\n')
    config = tmp_path / "gateway.yaml"
    config.write_text("thread_pool_size: 1\nnamespaces: {payroll: {encrypt: true}}\n")
    port = free_port("127.0.0.1", 19557)
    options = ("--metrics", f"127.0.0.1:{port}", "--workers", 3, "--namespace-secrets", secrets)
    with (
        serving(short_path, *options, "--config", config),
        connect(short_path, "payroll", secret=secret) as client,
    ):
        with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as metrics:
            assert b"xkv_gateway" in metrics.read()
        assert query(short_path, "stats")["gateways"][0]["capacity"]["workers"] == 3
        assert (short_path / "server.sock").stat().st_mode & 0o777 == 0o600
        blocks = store_blocks(client, 4)
        assert "'payroll'" in clustercli(short_path, "namespace", "clear", "payrol").stderr
        query(short_path, "namespace", "clear", "payroll")
        assert count_hits(client, blocks) == 0


@pytest.fixture
def small_disk(short_path: Path) -> Iterator[Path]:
    options = "size=24m,nr_inodes=100,mode=755"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "akv-test", short_path], check=True, timeout=60)
    yield short_path
    subprocess.run(["umount", "-l", short_path], check=True, timeout=60)


@contextmanager
def unwritable(disk: Path, fault: str) -> Iterator[None]:
    filler = disk / "filler"
    filler.mkdir()
    if fault == "read-only":
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True, timeout=60)
    with suppress(OSError):
        for number in range(100):
            (filler / str(number)).write_bytes(bytes(1 << 20 if fault == "bytes" else 0))
    yield
    subprocess.run(["mount", "-o", "remount,rw", disk], check=True, timeout=60)
    shutil.rmtree(filler)


@pytest.mark.root
def test_a_full_disk_is_named_and_costs_no_block(small_disk: Path) -> None:
    directory = small_disk / "akv"
    with serving(directory), connect(directory, "chat") as client:
        blocks = store_blocks(client, 4)
        with unwritable(small_disk, "bytes"):
            assert "free space" in clustercli(directory, "namespace", "clear", "chat").stderr
            assert count_hits(client, blocks) == 4
    for fault in ("bytes", "inodes"):
        with unwritable(small_disk, fault), serving(directory), connect(directory, "chat") as client:
            fix = f"free space or inodes on the file system at {small_disk}"
            assert fix in clustercli(directory, "namespace", "clear", "chat").stderr
            assert count_hits(client, blocks) == 4
    with unwritable(small_disk, "read-only"), start_akv("serve", "--dir", directory) as server:
        line = server.wait_line(f"akv: {directory}/", START_TIMEOUT, after=START)
        assert f"mount {small_disk} read-write" in line
        assert server.wait_exit() == 2
    with serving(directory), connect(directory, "chat") as client:
        assert count_hits(client, blocks) == 4


@pytest.mark.root
def test_a_card_names_the_file_that_does_not_fit(small_disk: Path) -> None:
    card = (
        "--id=xdp0",
        "--serial=S1",
        "--nqn=nqn.2014-08.org.example:a",
        "--capacity=64M",
        "--listen=127.0.0.1:0",
    )
    command = [
        find_program("akv-softcard"),
        "serve",
        *card,
        f"--file={small_disk}/big.card",
        f"--state-dir={small_disk}/cards",
    ]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert f"{small_disk}/big.card: No space left on device; free space" in result.stderr
