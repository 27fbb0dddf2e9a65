"""The gateway that a server configures at its start and at a reload. No card or gateway runs."""

# ruff: noqa: ASYNC240 - nothing else waits for the event loop

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest
import yaml

from controlplane.base.addresses import parse_host_port
from controlplane.cluster.gateway.source import EtcdCards
from controlplane.gateway.config.schema import ConfigError, GatewayConfig, load_gateway_config
from controlplane.gateway.server_paths import ServerPaths
from controlplane.server.account import prepare_directories
from controlplane.server.budget import Machine
from controlplane.server.components import Server, ServerOptions
from controlplane.server.drives.access import LocalDrives
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.drives.plan import CardSpec
from controlplane.server.errors import ServerError
from controlplane.server.modes import choose_mode
from controlplane.server.peers.discovery import PeerSettings
from controlplane.server.peers.secret import PeerSecret
from controlplane.server.service import configure_at_start
from controlplane.server.settings import ClusterHost, SettingsSource
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import run_akv
from tests.support.gateway_yaml import DEVICE, changed

pytestmark = pytest.mark.usefixtures("restore_logging")

CLUSTER = ClusterHost("192.0.2.10", Path("/etc/card.secret"))


@pytest.fixture
def file(short_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr("controlplane.server.settings.SYSTEM_CONFIG", short_path / "gateway.yaml")
    return short_path / "gateway.yaml"


@pytest.fixture
def cards(short_path: Path) -> list[CardSpec]:
    return choose_cards([], MIN_CAPACITY, short_path)


async def configure(file: Path, cards: list[CardSpec], cluster: ClusterHost | None = None) -> Server:
    paths = ServerPaths.inside(file.parent)
    prepare_directories(paths, None)
    source = SettingsSource(file)
    chosen = source.load()
    options = ServerOptions(
        paths, os.getegid(), choose_mode(paths, chosen, cluster), EtcdCards, settings=chosen, source=source
    )
    server = Server({card: LocalDrives(card, cards) for card in cards}, options)
    await configure_at_start(server)
    return server


def runnable(**changes: object) -> str:
    """Return settings that name other cards, and that any host can run."""
    return yaml.safe_dump({"storage_devices": [DEVICE], **changes})


def written(server: Server) -> GatewayConfig:
    """Return the settings that the gateway's processes would read."""
    return load_gateway_config(server.paths.gateway_config)


@pytest.mark.parametrize(
    "text",
    [
        changed(storage_backend="kv-spdk", hugepages_size=3 << 30),
        changed(cluster_hostname=None, storage_devices=[{**DEVICE, "transport": "rdma"}]),
        changed(state_dir="/state", client_socket="/engines/socket", client_socket_group="engines"),
    ],
    ids=["spdk", "rdma", "paths"],
)
async def test_gateway_without_drives_gets_every_setting_and_no_secret(file: Path, text: str) -> None:
    file.write_text(text)
    server = await configure(file, [])
    keys = {*yaml.safe_load(text), "dhchap_secret_file", "storage_devices"}
    assert written(server).model_dump(include=keys) == load_gateway_config(file).model_dump(include=keys)
    await server.close()


async def test_only_a_single_server_declares_its_cards_unshared(file: Path, cards: list[CardSpec]) -> None:
    single = await configure(file, cards)
    assert not written(single).shared_storage
    secret = file.with_name("peers.secret")
    secret.touch(0o600)
    secret.write_text(os.urandom(32).hex())
    sharing = choose_mode(single.paths, {}, None, PeerSettings(["gpu1"], PeerSecret.read(secret)))
    assert sharing.gateway_defaults(single.cards, single.budget)["shared_storage"]
    await single.close()

    file.write_text(runnable())
    for cluster in (None, CLUSTER):
        server = await configure(file, [], cluster)
        assert written(server).shared_storage
        await server.close()


@pytest.mark.parametrize(("text", "size"), [("off", 0), ("0", 0), ("1073741824", 1 << 30)])
async def test_reload_changes_the_memory_tier(
    file: Path, cards: list[CardSpec], text: str, size: int
) -> None:
    server = await configure(file, cards)
    assert written(server).memory_tier_size == "auto"
    file.write_text(f"memory_tier_size: {text}")
    assert await server.reload()
    assert written(server).memory_tier_size == size
    await server.close()


async def test_cluster_host_gains_changes_and_loses_its_gateway(file: Path, cards: list[CardSpec]) -> None:
    server = await configure(file, cards, CLUSTER)
    assert not await server.reload()

    file.write_text(runnable())
    assert await server.reload()
    assert written(server).dhchap_secret_file is None

    file.write_text(runnable(log_level="debug"))
    assert not await server.reload()
    file.write_text(runnable(log_level="loud"))
    with pytest.raises(ConfigError):
        await server.reload()
    assert written(server).log_level == "debug"

    file.write_text(runnable(num_dbs=7))
    assert await server.reload()

    file.unlink()
    assert await server.reload()
    assert server.gateway is None
    await server.close()


async def test_reload_keeps_a_single_server_on_its_own_cards(file: Path, cards: list[CardSpec]) -> None:
    server = await configure(file, cards)
    assert not await server.reload()
    file.write_text(changed())
    with pytest.raises(ServerError):
        await server.reload()
    assert written(server).cluster_hostname is None
    await server.close()


async def test_cards_go_first_under_a_low_memory_limit(
    file: Path, cards: list[CardSpec], monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(cores=2, memory=512 << 20, memory_is_limited=True)
    monkeypatch.setattr("controlplane.server.components.this_machine", lambda: machine)
    file.write_text("cluster_hostname: storage-1")
    server = await configure(file, cards, CLUSTER)
    assert (len(server.cards), server.gateway) == (1, None)

    without_drives = await configure(file, [])
    assert 0 < (written(without_drives).memory_limit or 0) < machine.memory
    await without_drives.close()


async def test_reload_moves_the_metrics_unless_their_address_is_taken(
    file: Path, cards: list[CardSpec]
) -> None:
    server = await configure(file, cards)
    first = parse_host_port(server.endpoint.address or "")
    with socket.create_server((first.host, 0)) as taken:
        port = taken.getsockname()[1]
        file.write_text(f"metrics: {first.host}:{port}\nlog_level: debug")
        with pytest.raises((ServerError, ConfigError), match="metrics"):
            await server.reload()
    assert written(server).log_level != "debug"
    socket.create_connection((first.host, first.port)).close()

    assert not await server.reload(), "the gateway keeps running"
    socket.create_connection((first.host, port)).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((first.host, first.port))
    await server.close()


@pytest.mark.parametrize(
    "text",
    [
        "core_list: 4000-4001\nthread_pool_size: 1",
        f"hugepages_size: {1 << 47}",
        "memory_limit: 1048576",
        "storage_backend: kv-spdk\nnvme_tcp_digests: require",
        "namespace_secrets: /missing",
        "dhchap_secret_file: /missing",
        "port: TAKEN",
        "port: 5557\nbind_address: HOST\nmetrics: HOST:5557",
        "metrics: 192.0.2.1:9557",
        "dataplane_probes: 127.0.0.1:TAKEN",
        "status_file: /dev/null/status.prom",
        "dataplane_socket: FILE",
        "client_socket_group: no-such-group",
    ],
)
async def test_reload_and_validation_refuse_what_this_host_cannot_run(
    file: Path, text: str, loopback_net: LoopbackNet, capsys: pytest.CaptureFixture[str]
) -> None:
    validate = ("serve", "--validate-config", "--dir", file.parent, "--config", file)
    file.write_text(runnable())
    assert run_akv(*validate) == 0
    server = await configure(file, [])
    before = written(server)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        text = text.replace("TAKEN", str(taken.getsockname()[1])).replace("HOST", loopback_net.host(2))
        file.write_text(runnable() + text.replace("FILE", str(file)))
        with pytest.raises(
            ConfigError, match="|".join(f" {key}: " for key in yaml.safe_load(text))
        ) as refusal:
            await server.reload()
        assert run_akv(*validate) == 2
    assert refusal.value.problems[0] in capsys.readouterr().err
    assert written(server) == before
    await server.close()
