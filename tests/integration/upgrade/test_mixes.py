"""Clients, dataplanes and cards of different releases. `make test-upgrade` uses a build of the last one."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client.attach.folder import PROGRAM, write_client_folder
from akv_client.attach.launcher import EXIT_REFUSED
from akv_client.compat.releases import TESTED_RELEASES

from akv.cli.local import LocalCluster
from tests.support.engine_log import LogMark
from tests.support.nvme_tcp import Host
from tests.support.procs import DEFAULT_TIMEOUT
from tests.support.releases import THIS, Build, adjacent_builds, later_release
from tests.support.stand_in_engine import install_stand_in

_READING_ENGINE = """
import akv_client
value = bytearray(1 << 20)
with akv_client.connect(namespace="team", timeout=60) as client:
    client.get(["block"], [value])
print(akv_client._version.RELEASE, value[:5].decode())
"""


@pytest.fixture(scope="module")
def distant(tmp_path_factory: pytest.TempPathFactory) -> Build:
    """A build that claims to be two releases ahead."""
    return later_release(tmp_path_factory.mktemp("distant"), 2)


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(capacity=16 << 20, persistent=True, settings={"thread_pool_size": 1}) as started:
        yield started


def replace_dataplane(cluster: LocalCluster, build: Build) -> None:
    build.take_over(cluster.gateway.dataplane)
    cluster.gateway.start()


def test_blocks_survive_an_upgrade_and_a_rollback_in_either_order(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    old, new = adjacent_builds(tmp_path)
    stored: list[str] = []
    for gateway, card in ((old, old), (new, old), (new, new), (old, new), (old, old)):
        if cluster.gateway.dataplane.launcher != gateway.launcher:
            replace_dataplane(cluster, gateway)
        card.take_over(*cluster.cards)
        cluster.wait_until(lambda: cluster.cards[0].stats()["connections"] >= 2, "the gateway to reconnect")
        cluster.wait_active()
        key = f"block{len(stored)}"
        result = old.use_client(cluster.gateway.socket, key, *stored)
        assert result["error"] is None
        assert set(result["hits"]) >= {key, *stored}
        assert cluster.gateway.status().version == gateway.release
        stored.append(key)


def test_patch_release_of_the_client_adds_an_engine_release(cluster: LocalCluster, tmp_path: Path) -> None:
    client = tmp_path / "client"
    write_client_folder(client)
    engine = install_stand_in(tmp_path, "vllm", "0.99.0")
    engine.write_text(f"#!{sys.executable} -S\n{_READING_ENGINE}")
    command = [sys.executable, "-S", str(client / PROGRAM), str(engine), "serve", "M"]
    environment = {"PYTHONPATH": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"}
    environment["AKV_GATEWAY_SOCKET"] = str(cluster.gateway.socket)
    assert subprocess.call(command, env=environment, timeout=DEFAULT_TIMEOUT) == EXIT_REFUSED
    assert THIS.use_client(cluster.gateway.socket, "block")["hits"] == ["block"]

    (client / "akv_client/stamp.txt").write_text(f"{THIS.series}.99 port")
    releases = client / "akv_client/compat/releases.py"
    releases.write_text(releases.read_text().replace(TESTED_RELEASES["vLLM"], "0.26.x to 0.99.x"))
    output = subprocess.check_output(command, env=environment, text=True, timeout=DEFAULT_TIMEOUT)
    assert output.split() == [f"{THIS.series}.99", "block"]
    assert not cluster.gateway.status().refusals


def test_gateway_serves_earlier_clients_and_names_a_later_one(cluster: LocalCluster, distant: Build) -> None:
    gateway = cluster.gateway
    log = LogMark(gateway.dataplane)
    for _ in range(2):
        refused = distant.use_client(gateway.socket, "block")
    assert refused["hits"] == []
    assert refused["error"].startswith("IncompatibleReleaseError")
    [reported] = gateway.status().refusals
    log.wait_line("client_refused")
    assert log.read().count("client_refused") == 1
    for text in (refused["error"], reported, log.read()):
        assert f"the client is akv {distant.series} " in text
        assert f"the gateway is akv {THIS.series} " in text
        assert f"upgrade the gateway, or use the client of akv {THIS.series}" in text

    distant.take_over(*cluster.cards)
    replace_dataplane(cluster, distant)
    cluster.wait_active()
    assert THIS.use_client(gateway.socket, "block") == {"hits": ["block"], "error": None}


@pytest.mark.parametrize("older", ["gateway", "card"])
def test_gateway_and_card_two_releases_apart_refuse_each_other(
    cluster: LocalCluster, distant: Build, older: str
) -> None:
    gateway, [card] = cluster.gateway, cluster.cards
    THIS.use_client(gateway.socket, "before")
    logs = [LogMark(card), LogMark(gateway.dataplane)]
    if older == "gateway":
        distant.take_over(card)
        expected = f"the gateway is akv {THIS.series} and the card is akv {distant.series}"
    else:
        replace_dataplane(cluster, distant)
        expected = f"the gateway is akv {distant.series} and the card is akv {THIS.series}"
    cluster.wait_until(lambda: gateway.status().cards[0].fault == "incompatible-version", "the fault")
    for log in logs:
        log.wait_line(expected)
    assert f"upgrade the {older} " in gateway.status().cards[0].last_error
    assert THIS.use_client(gateway.socket, "during", "before")["hits"] == []
    with Host((card.address, card.port), card.nqn) as foreign:
        assert len(foreign.queue().list_keys()) == 1

    if older == "gateway":
        replace_dataplane(cluster, distant)
    else:
        distant.take_over(card)
    cluster.wait_active()
    assert THIS.use_client(gateway.socket, "after", "before")["hits"] == ["after", "before"]


def test_programs_report_their_commit(cluster: LocalCluster) -> None:
    processes = (cluster.gateway.dataplane, *cluster.cards)
    cluster.wait_until(lambda: all(THIS.commit in one.read_log() for one in processes), "the start-up lines")
    for command in (["akv-softcard"], ["akv-nvme"], ["akv"], ["python", "-m", "akv_client"]):
        program = THIS.root / ".venv/bin" / command[0]
        output = subprocess.check_output([program, *command[1:], "--version"], text=True, timeout=60)
        assert f" {THIS.release} (commit {THIS.commit})" in output
