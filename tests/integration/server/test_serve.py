"""Smoke test of one server: `akv serve`, a client, and the commands that operate the server."""

from __future__ import annotations

import io
import json
import os
import pwd
import shlex
import signal
import subprocess
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import akv_client
import pytest

from controlplane.base.programs import find_program
from controlplane.gateway.server_paths import ServerPaths, user_paths
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, processes_using, run_akv, start_akv
from tests.support.blocks import count_hits, store_blocks
from tests.support.procs import START, Program, wait_until
from tests.support.server_drives import drive_file
from tests.support.softcard import new_secret_file
from tests.support.wear import save_heavy_wear


def printed_command(server: Program, name: str) -> Any:
    """Run a command of `akv` with the options that the server printed, and return the command's document."""
    options = shlex.split(server.wait_line(" stats --dir", after=START))[2:]
    with redirect_stdout(io.StringIO()) as output:
        run_akv(*name.split(), *options, "--json", "--timeout=60")
    return json.loads(output.getvalue())


def scrape(server: Program) -> str:
    with urlopen(server.wait_line("Metrics:", after=START).split()[1], timeout=60) as response:
        return str(response.read().decode())


def test_server_reports_its_state_and_keeps_blocks_when_a_drive_is_added(
    short_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = ("serve", "--dir", short_path, "--capacity", "32M", "--dwpd", "0.5", "--memory-tier=off")
    paths = ServerPaths(short_path, short_path)
    with start_akv(*options) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        assert "xkv_gateway_storage_groups_active 1" in scrape(server)
        assert f"run --dir {short_path} vllm serve MODEL" in server.wait_line("vllm serve", after=START)
        assert "starts empty" in server.wait_line("Card:", after=START)
        # A container mounts this directory.
        beside_the_socket = {path.name for path in paths.gateway_socket.resolve().parent.iterdir()}
        assert beside_the_socket == {"gateway.sock"}
        with akv_client.connect(paths.gateway_socket, namespace="smoke", strict=True, timeout=60) as client:
            blocks = store_blocks(client, 8)

            def stats_show_the_client() -> bool:
                stats = printed_command(server, "stats")
                clients = [gateway["clients"] for gateway in stats["gateways"]]
                return clients == [1] and stats["usage"][0]["used_bytes"] > 0

            wait_until(stats_show_the_client, "stats show the client and its blocks", START_TIMEOUT)
            [usage] = printed_command(server, "stats")["usage"]
            assert usage["wear"]["rated_dwpd"] == 0.5
            assert usage["wear"]["written_bytes"] >= usage["used_bytes"]
            assert not usage["wear"]["above_rating"]
            control = [find_program("akv-softcard"), "ctl", f"--state-dir={paths.card_records}", "--id=xdp0"]
            subprocess.run([*control, "fault", "retrieve", "error", "count=1"], check=True, timeout=60)
            count_hits(client, blocks)
        wait_until(
            lambda: "have failed" in str(printed_command(server, "status")), "status warns", START_TIMEOUT
        )
        wait_until(
            lambda: printed_command(server, "status")["health"] == "healthy",
            "a healthy status",
            START_TIMEOUT,
        )
        # The card passes its drives to the gateway only after the connection is in service.
        wait_until(
            lambda: "xkv_gateway_storage_group_local_reads{" in scrape(server), "the state of local reads"
        )
        assert "xkv_gateway_storage_group_local_skipped_small_total{" in scrape(server)
        checks = {check["name"]: check for check in printed_command(server, "status")["checks"]}
        assert checks["gateway-speed"]["result"] == "ok"
        [card] = json.loads((short_path / "drives.json").read_text())["cards"]
        if card["drives"][0]["direct"]:
            assert checks["local-reads"]["text"].startswith("on")
            assert checks["local-writes"]["text"].startswith("on")

        assert printed_command(server, "status")["cards"][0]["serial"] == usage["xdp_serial"]
        assert run_akv("namespace", "clear", "other", "--dir", short_path) == 1
        assert "`akv namespace list`" in capsys.readouterr().err
        assert "other" in [entry["name"] for entry in printed_command(server, "namespace list")["namespaces"]]

        assert run_akv(*options) == 2
        assert "already running" in capsys.readouterr().err

        os.kill(server.pid, signal.SIGINT)
        assert server.wait_exit() == 0
    assert not processes_using(short_path)

    (paths.work / "wear.json").unlink()  # raises unless the server saved its history
    knows_drive = card["drives"][0]["disk"] is not None  # False on tmpfs and in many containers
    save_heavy_wear(paths.work, usage["xdp_serial"], usage["capacity_bytes"], knows_drive=knows_drive)
    with start_akv(
        *options, "--drives-per-card=1", drive_file(short_path / "second.card"), short_path
    ) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with akv_client.connect(paths.gateway_socket, namespace="smoke", strict=True, timeout=60) as client:
            # With default settings, a lookup may skip a card on a busy machine.
            wait_until(lambda: count_hits(client, blocks) == len(blocks), "all blocks hit")
        alarms = printed_command(server, "status")["alarms"]
        worn = [alarm["subject"] for alarm in alarms if alarm["name"] == "card-wear"]
        assert worn == ([usage["xdp_serial"]] if knows_drive else [])


@pytest.mark.parametrize(
    "trial_directory", ["state", f".cache/akv/{user_paths().state.name}"], ids=["same user", "before sudo"]
)
def test_file_of_a_trial_is_named_once_drives_replace_it(
    short_path: Path,
    trial_directory: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    caller = pwd.struct_passwd(("caller", "x", 4242, 4242, "", str(short_path), "/bin/sh"))
    monkeypatch.setenv("SUDO_UID", "4242")
    monkeypatch.setattr(pwd, "getpwuid", {4242: caller}.__getitem__)
    (short_path / trial_directory).mkdir(parents=True)
    [trial] = choose_cards([], MIN_CAPACITY, short_path / trial_directory)[0].drives
    options = ("serve", "--prepare", "--dir", short_path / "state", "--capacity=16M")
    assert run_akv(*options, trial.path) == 0
    assert f"rm {trial.path}" not in capsys.readouterr().out
    assert run_akv(*options, drive_file(short_path / "drive")) == 0
    assert f"rm {trial.path}" in capsys.readouterr().out
    assert trial.path.exists()


def test_drive_in_the_engines_directory_is_refused(
    short_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    drive = short_path / "engines/one.card"
    assert run_akv("serve", "--dir", short_path, "--capacity", "64M", drive) == 2
    assert "which the engines' containers mount" in capsys.readouterr().err
    assert not drive.exists()


def test_stray_file_of_an_engine_does_not_stop_the_cards_of_a_cluster(
    short_path: Path, loopback_net: LoopbackNet
) -> None:
    secret = new_secret_file(short_path)
    settings = f"AWC_ADDRESS={loopback_net.host(2)}\nAWC_DHCHAP_SECRET_FILE={secret}\n"
    (short_path / "awide-cluster.env").write_text(settings)
    (short_path / "engines").mkdir()
    (short_path / "engines/stray").touch()
    options = ("--dir", short_path, "--cluster-dir", short_path, "--capacity=16M")
    with start_akv("serve", *options, drive_file(short_path / "drive")) as server:
        server.wait_line("drive  in use", START_TIMEOUT, after=START)


def test_refused_start_keeps_the_saved_drives(short_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_akv("serve", "--dir", short_path, "--prepare", "--capacity=32M", short_path) == 0
    saved = (short_path / "drives.json").read_text()
    assert run_akv("serve", "--dir", short_path, "--capacity=16M", "--metrics=192.0.2.1:9557") == 2
    assert "metrics" in capsys.readouterr().err
    assert run_akv("serve", "--dir", short_path, "--validate-config", short_path / "typo") == 2
    assert (short_path / "drives.json").read_text() == saved
