"""`--max-age` of `akv serve` and `akv run`, checked by searching the card's file."""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from controlplane.gateway.server_paths import ServerPaths
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, start_akv
from tests.support.cli import run_cli
from tests.support.cluster_hosts import cli_json, cluster_hosts
from tests.support.procs import START, wait_until
from tests.support.server_user import (
    BLOCKS,
    JOB,
    UNATTENDED,
    RunningServer,
    ServerUser,
    peer_options,
    token_in,
)
from tests.support.softcard import new_secret_file, softcard_program

SMALL = "--capacity=32M"
LONG = "--max-age=1h"
SHORT_SECONDS = 5
SHORT = f"--max-age={SHORT_SECONDS}s"
STORE = (sys.executable, "-c", JOB, "store", "kept", "block")
COUNT = (sys.executable, "-c", JOB, "count", "kept", "block")
# Stores a block that stays, one that it deletes, and one that it clears. It reads none, because a slow
# machine may take longer than the limit.
STORE_DELETE_AND_CLEAR = """
import akv_client
for name in ("stored", "deleted", "cleared"):
    with akv_client.connect(namespace=name, strict=True, timeout=60) as client:
        assert list(client.put([name], [b"MARKER " * 30000])) == [akv_client.Status.OK]
        if name == "deleted":
            client.delete([name])
        if name == "cleared":
            client.clear_namespace()
"""


@pytest.fixture
def user(short_path: Path) -> ServerUser:
    return ServerUser(short_path)


def has_text(directory: Path, text: str = "MARKER MARKER") -> bool:
    return text.encode() in (directory / "akv.card").read_bytes()


def store_markers(server: RunningServer) -> None:
    environment = {"AKV_GATEWAY_SOCKET": str(server.directory / "gateway.sock")}
    result = server.user.run(sys.executable, "-c", STORE_DELETE_AND_CLEAR, environment=environment)
    assert result.returncode == 0, result.stderr


def alarms(server: RunningServer) -> dict[str, dict[str, Any]]:
    return {alarm["name"]: alarm for alarm in server.status()["alarms"]}


def scrape(server: RunningServer, path: str = "metrics") -> str:
    url = server.program.wait_line("Metrics:", after=START).split()[1].removesuffix("metrics")
    with urlopen(url + path, timeout=START_TIMEOUT) as response:
        return str(response.read().decode())


def run_job(user: ServerUser, *arguments: object, environment: Mapping[str, str] = {}) -> tuple[str, str]:
    """Return the output and the errors of `akv run`, once its server has stopped."""
    result = user.akv("run", *arguments, environment=environment)
    paths = ServerPaths.inside(user.directory)
    wait_until(lambda: not paths.supervisor_socket.exists(), "the server to stop", START_TIMEOUT)
    return result.stdout.strip(), result.stderr


def test_running_server_erases_stored_deleted_and_cleared_blocks(user: ServerUser) -> None:
    with user.serve(SMALL, SHORT) as server:
        store_markers(server)
        wait_until(lambda: not has_text(server.directory), "the expiry", START_TIMEOUT)
        wait_until(lambda: server.status()["max_age"]["oldest_block_seconds"] is None, "an empty cache")


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL], ids=lambda stop: stop.name)
def test_start_keeps_young_blocks_and_erases_expired_ones(user: ServerUser, stop: signal.Signals) -> None:
    with user.serve(SMALL, environment={"AKV_CONFIG_MAX_AGE": "1h"}, stop=stop) as server:
        server.store()
        store_markers(server)
        stored_at = time.monotonic()
    assert "Max age: 1h, but expired blocks stay" in user.akv("status").stdout

    with user.serve(environment={"AKV_CONFIG_MAX_AGE": ""}, stop=stop) as server:
        assert server.hits() == BLOCKS
        assert has_text(server.directory)
        max_age = server.status()["max_age"]
        assert (max_age["seconds"], max_age["complete"], max_age["without_limit"]) == (3600, True, [])
        assert max_age["oldest_block_seconds"] > 0
        assert "Max age:    1h; the oldest block is " in user.akv("status").stdout
        assert 'akv_max_age_seconds{place="memory"} 3600' in scrape(server)
        assert 'akv_oldest_block_seconds{place="AKV' in scrape(server)

    wait_until(lambda: time.monotonic() > stored_at + SHORT_SECONDS, "the blocks to expire")
    with user.serve(SHORT) as server:
        assert not has_text(server.directory)
        assert server.hits() == 0


def test_first_limit_needs_a_confirmation_and_lasts_until_it_is_off(user: ServerUser) -> None:
    with user.serve(SMALL) as server:
        server.store()
        store_markers(server)
        assert server.status()["max_age"] is None
    message = user.refusal(LONG)
    assert "their age is unknown" in message
    token = token_in(message)

    with user.serve(LONG, environment=UNATTENDED) as server:
        assert token_in(server.unconfirmed() or "") == token
        assert "no-max-age" in alarms(server)["card-unreachable"]["text"]
        assert "NOT ENFORCED by card" in user.akv("status").stdout
        scrape(server, "readyz")
    with user.serve() as server:
        assert server.hits() == BLOCKS

    with user.serve(LONG, token) as server:
        assert not has_text(server.directory)
        assert (server.hits(), alarms(server)) == (0, {})
        server.store()
    with user.serve("--max-age=off") as server:
        assert (server.hits(), server.status()["max_age"]) == (BLOCKS, None)
    assert token_in(user.refusal(LONG)) != token


def test_limit_survives_a_lost_list_a_refused_change_and_a_removal(user: ServerUser) -> None:
    drive = user.folder("a")
    with user.serve(SMALL, LONG, drive) as server:
        server.store()
    (user.directory / "drives.json").unlink()
    with user.serve(drive) as server:
        assert server.status()["max_age"]["seconds"] == 3600
    with user.serve("--capacity=16M", "--max-age=30m", environment=UNATTENDED) as server:
        assert server.unconfirmed()
        assert server.hits() == BLOCKS
        assert server.status()["max_age"]["seconds"] == 1800
    assert "Removed." in user.akv("remove", "--yes").stdout
    assert "nothing to delete" in user.akv("remove", "--yes").stdout
    with user.serve(SMALL) as server:
        assert server.status()["max_age"]["seconds"] == 1800


def test_blocks_on_an_earlier_drive_raise_an_alarm(user: ServerUser) -> None:
    first, second = user.folder("a"), user.folder("b")
    with user.serve(SMALL, first) as server:
        server.store()
    with user.serve(SMALL, LONG, second) as server:
        assert alarms(server)["unexpired-drive"]["subject"] == f"{first}/akv.card"
    (first / "akv.card").unlink()
    with user.serve() as server:
        assert not alarms(server)


def test_reload_cannot_change_the_limit(user: ServerUser) -> None:
    config = user.home / "gateway.yaml"
    config.write_text("max_age: 1h\n")
    with user.serve(SMALL, "--config", user.own(config)) as server:
        config.write_text("max_age: 30m\n")
        assert "restart the server" in user.akv("serve", "--validate-config", "--config", config).stderr
        server.program.send_signal(signal.SIGHUP)
        wait_until(lambda: "reload-failed" in alarms(server), "the refusal", START_TIMEOUT)
        assert server.status()["max_age"]["seconds"] == 3600


def test_automatic_server_asks_once_and_remembers_the_limit(user: ServerUser) -> None:
    run_job(user, SMALL, *STORE)
    output, errors = run_job(user, LONG, *COUNT)
    assert output == ""
    token = token_in(errors)
    _, errors = run_job(user, LONG, sys.executable, "-c", "pass", environment=UNATTENDED)
    assert (token_in(errors), "nothing is cached" in errors) == (token, True)
    assert run_job(user, LONG, token, *COUNT)[0] == "0"
    output, errors = run_job(user, *STORE)
    stored_at = time.monotonic()
    assert (output, "maximum age: 1h" in errors) == (str(BLOCKS), True)
    assert json.loads(user.akv("status", "--json").stdout)["caches"][0]["max_age_seconds"] == 3600
    assert has_text(user.directory, "block-0block-0")

    wait_until(lambda: time.monotonic() > stored_at + SHORT_SECONDS, "the blocks to expire")
    assert run_job(user, SHORT, *COUNT)[0] == "0"
    assert not has_text(user.directory, "block-0block-0")


def test_run_uses_no_server_that_keeps_blocks_for_longer(user: ServerUser) -> None:
    show_socket = (sys.executable, "-c", "import os; print(os.path.exists(os.environ['AKV_GATEWAY_SOCKET']))")
    with user.serve(SMALL, LONG):
        for options in (show_socket, ("--print-docker", "vllm", "serve", "model")):
            refused = user.akv("run", "--max-age=30m", *options)
            assert (refused.returncode, refused.stdout) == (2, "")
            assert "has --max-age 1h" in refused.stderr
        service = user.akv("run", "--max-age=30m", *show_socket, environment=UNATTENDED)
        assert (service.stdout, "nothing is cached" in service.stderr) == ("False\n", True)
        same = user.akv("run", "--max-age=60m", *show_socket)
        assert (same.stdout, "--max-age" in same.stderr) == ("True\n", False)
        longer = user.akv("run", "--max-age=2h", *show_socket)
        assert (longer.stdout, "keeps its --max-age 1h" in longer.stderr) == ("True\n", True)
        unknown = user.akv("run", LONG, "--socket", user.directory / "other.sock", *show_socket)
        assert (unknown.returncode, "cannot be checked" in unknown.stderr) == (2, True)


def test_peer_without_the_limit_gets_no_block(short_path: Path, loopback_net: LoopbackNet) -> None:
    short_path.chmod(0o755)
    user, peer = ServerUser(short_path / "user"), ServerUser(short_path / "peer")
    addresses = [loopback_net.host(1), loopback_net.host(2)]
    spread = {"AKV_CONFIG_PLACEMENT": "spread"}
    with (
        peer.serve(SMALL, *peer_options(peer, *reversed(addresses))) as other,
        user.serve(SMALL, LONG, *peer_options(user, *addresses), environment=spread) as server,
    ):
        wait_until(lambda: "card-unreachable" in alarms(server), "the alarm", START_TIMEOUT)
        alarm = alarms(server)["card-unreachable"]
        assert ("no-max-age" in alarm["text"], "--max-age" in alarm["remedy"]) == (True, True)
        server.store()
        assert server.status()["max_age"]["without_limit"] == []
        assert not has_text(other.directory, "block-")


def test_cluster_shows_the_limit_of_a_host_without_a_gateway(
    short_path: Path, loopback_net: LoopbackNet, tmp_path: Path
) -> None:
    state = short_path / "state"
    drive = ServerUser(short_path, is_root=True).folder("a")
    secret = new_secret_file(tmp_path)
    with cluster_hosts(tmp_path / "hosts", loopback_net, 1, AWC_DHCHAP_SECRET_FILE=str(secret)) as (host,):
        settings = f"AWC_ADDRESS={host.address}\nAWC_DHCHAP_SECRET_FILE={secret}\n"
        (tmp_path / "awide-cluster.env").write_text(settings)
        host.set_cli(f"exec {softcard_program()} list --json --state-dir {state}/cards")
        cli_json(host, "create_cluster", "--name", "kv-cache")

        def limits() -> list[int]:
            stats = run_cli("--host", host.api, "--output", "json", "stats")  # It fails without a leader.
            cards = json.loads(stats.stdout)["usage"] if stats.returncode == 0 else []
            return [card["age"]["max_age_seconds"] for card in cards if card["age"]]

        with start_akv("serve", "--dir", state, "--cluster-dir", tmp_path, SMALL, LONG, drive) as program:
            wait_until(lambda: limits() == [3600], "the limit", START_TIMEOUT, every=0.5, processes=[program])
