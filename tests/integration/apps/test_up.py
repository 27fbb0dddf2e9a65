"""Smoke test of the whole product: etcd, cluster service, gateway, cards and client, started by `akv up`."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
from pathlib import Path

import akv_client
import pytest

from controlplane.replay.replayer import Replayer, unlimited_cache_hits
from controlplane.replay.synthetic import load_prompts
from tests.support.akv_command import START_TIMEOUT, processes_using, run_akv, start_akv
from tests.support.procs import Program, wait_until

PROMPTS = load_prompts(None, 20)


def test_cluster_serves_and_keeps_its_data_across_a_restart(
    short_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with start_akv("up", "--dir", short_path, "--cards", 2, "--capacity", "32M") as up:
        up.wait_line("Ready", START_TIMEOUT)
        with Program(shlex.split(up.wait_line(" dashboard"))) as dashboard:
            dashboard.wait_line("http://127.0.0.1:")
        transfer_config = json.loads(shlex.split(up.wait_line("vllm serve"))[-1])
        socket = transfer_config["kv_connector_extra_config"]["socket"]
        assert socket == str(short_path / "gateway.sock")
        with akv_client.connect(socket, namespace="smoke", strict=True, timeout=60) as client:
            writer = Replayer(client, 4096)
            for keys in PROMPTS:
                writer.serve(keys)
        assert 0 < writer.totals.hit_blocks <= sum(unlimited_cache_hits(PROMPTS))
        assert "L0P1" in subprocess.check_output(
            shlex.split(up.wait_line("clustercli")), text=True, timeout=60
        )

        assert run_akv("up", "--dir", short_path) == 2
        assert "already running" in capsys.readouterr().err

        os.kill(up.pid, signal.SIGINT)
        assert up.wait_exit() == 0
    assert not processes_using(short_path)

    for option in ("--cards=1", "--capacity=64M"):
        assert run_akv("up", "--dir", short_path, option) == 2
        assert "cannot be removed or resized" in capsys.readouterr().err

    with start_akv("up", "--dir", short_path, "--cards", 3) as up:
        up.wait_line("Ready", START_TIMEOUT)
        with akv_client.connect(socket, namespace="smoke", strict=True, timeout=60) as client:
            reader = Replayer(client, 4096)
            # With default settings, a lookup may skip a card on a busy machine.
            wait_until(
                lambda: all(reader.serve(keys, store=False).hit_ratio == 1 for keys in PROMPTS),
                "all blocks hit",
            )
    assert writer.totals.wrong_blocks == reader.totals.wrong_blocks == 0
