"""Runs the example file of each mode. Only machine-specific settings are overridden."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import akv_client
import yaml

from akv.cli.local.gateway import GatewayMonitor
from controlplane.security.pki import Role, create_authority, utc_now
from tests.support.addresses import LoopbackNet
from tests.support.blocks import count_hits, store_blocks
from tests.support.cli import run_cli
from tests.support.cluster_hosts import ClusterHost, cluster_hosts, get_cards, join_all
from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_yaml import DEVICE
from tests.support.grpc_peers import RecordingDataplane, serials
from tests.support.kubelet import mount_secret, probe
from tests.support.paths import REPO_ROOT
from tests.support.pki import TestAuthority
from tests.support.pod import Pod
from tests.support.procs import START, Program, mark_logs, python_environment, python_module, wait_until
from tests.support.softcard import Card, new_secret_file, softcard_program

EXPIRY = "xkv_gateway_certificate_expiry_timestamp_seconds"


@dataclass
class Gateway:
    monitor: GatewayMonitor
    control: Program
    dataplane: Program
    client: akv_client.Client

    def wait_cards(self, count: int) -> None:
        wait_until(lambda: len(self.monitor.active_cards()) == count, f"{count} active cards", every=0.1)


def example(mode: str) -> Path:
    return REPO_ROOT / f"deploy/examples/gateway-{mode}.yaml"


@contextmanager
def run_gateway(mode: str, directory: Path, **overrides: str) -> Iterator[Gateway]:
    with closing(GatewayMonitor(directory)) as monitor:
        overrides |= monitor.path_settings()
        overrides |= {"bind_address": LoopbackNet.pick().host(1), "lookup_timeout_ms": "4000"}
        env = python_environment({f"AKV_CONFIG_{key.upper()}": value for key, value in overrides.items()})
        arguments = ("--config", str(example(mode)))
        with (
            Program(python_module("controlplane.apps.akv_control", *arguments), env=env) as control,
            Program(python_module("dataplane", *arguments), env=env) as dataplane,
        ):
            dataplane.wait_event("Dataplane ready", after=START)
            with akv_client.connect(
                str(monitor.socket), namespace="test", strict=True, timeout=60, connect_timeout=60
            ) as client:
                yield Gateway(monitor, control, dataplane, client)


@contextmanager
def example_cards(mode: str, directory: Path) -> Iterator[list[Card]]:
    devices = yaml.safe_load(example(mode).read_text())["storage_devices"]
    with ExitStack() as stack:
        yield [
            stack.enter_context(
                Card(directory / item["serial"], "127.0.0.1", serial=item["serial"], nqn=item["nqn"])
            )
            for item in devices
        ]


def device_list(cards: Sequence[Card]) -> str:
    return json.dumps(
        [
            {"serial": card.serial, "nqn": card.nqn, "traddr": "localhost", "trsvcid": card.address[1]}
            for card in cards
        ]
    )


def certificate_paths(directory: Path) -> dict[str, Any]:
    return {f"cluster_{name}": str(directory / f"{name}.pem") for name in ("ca", "cert", "key")}


def mount_certificate(host: ClusterHost, name: str, days: int, secret: Path) -> None:
    out = host.directory / name
    options = ("--role", "gateway", "--name", name, "--days", str(days), "--out", str(out))
    assert run_cli("--host", host.cli_target, "pki", "issue", *options).returncode == 0
    mount_secret(secret, {file.name: file.read_bytes() for file in out.glob("*.pem")})


def test_start_clean_spares_a_card_that_is_added_later(short_path: Path) -> None:
    settings = {
        "cluster_hostname": None,
        "storage_devices": [DEVICE],
        "shared_storage": False,
        "start_clean": 1,
    }
    with (
        Card(short_path / "card", "127.0.0.1", serial="SHARED") as card,
        Dataplane(short_path, None, **settings) as dataplane,
    ):
        with card.host() as host:
            assert host.queue().store(b"key", b"from another gateway").code == 0
        mark = mark_logs()
        dataplane.apply([TestCard.of(card)], wait_active=False)
        dataplane.running.wait_event("Card unused until the dataplane restarts", after=mark)
        assert card.stats()["keys"] == 1


def test_one_card_starts_clean(short_path: Path) -> None:
    with example_cards("one-card", short_path) as [card]:
        with run_gateway("one-card", short_path, storage_devices=device_list([card])) as gateway:
            gateway.wait_cards(1)
            old = store_blocks(gateway.client, 500, 100)
        with card.host() as host:
            assert host.queue().store(b"short", b"from another program").code == 0

        card.fault("list", "hang")
        settings = {"storage_devices": device_list([card]), "io_timeout_ms": "2000", "thread_pool_size": "2"}
        # Otherwise the gateway resets the connection later, because the hung List never completes.
        settings["io_timeout_strikes"] = "1000"
        settings["memory_tier_size"] = "off"  # A read must reach the card to meet its fault.
        with run_gateway("one-card", short_path, **settings) as gateway:
            gateway.dataplane.wait_event("Card not erased yet", after=START)
            assert gateway.client.match_prefix(list(old)) == 0
            assert not gateway.monitor.active_cards()
            mark = mark_logs()
            card.fault("clear")
            assert gateway.dataplane.wait_event("Card erased", after=mark)["keys"] == 501
            assert card.stats()["keys"] == 0

            new = store_blocks(gateway.client, 1)
            card.fault("retrieve", "drop", "count=1")
            count_hits(gateway.client, new)
            wait_until(
                lambda: gateway.monitor.status().cards[0].metrics["reconnects_total"], "the card reconnects"
            )
            wait_until(lambda: count_hits(gateway.client, new), "the block outlasts the reconnection")


def test_shared_cache(short_path: Path) -> None:
    with (
        example_cards("shared-cache", short_path) as cards,
        run_gateway("shared-cache", short_path / "a", storage_devices=device_list(cards)) as first,
        run_gateway("shared-cache", short_path / "ü #?%41", storage_devices=device_list(cards)) as second,
    ):
        first.wait_cards(2)
        second.wait_cards(2)
        assert (second.monitor.directory / "dataplane.sock").is_socket()
        assert count_hits(second.client, store_blocks(first.client, 20)) == 20


def test_card_is_added_to_a_fixed_list_without_a_restart(tmp_path: Path) -> None:
    pod = Pod(tmp_path, [], storage_devices=[DEVICE])
    dataplane = RecordingDataplane(pod.socket)
    try:
        pod.start()
        dataplane.wait_plan(lambda plan: serials(plan) == {"L0P0"}, "the first card")
        pod.settings["storage_devices"].append(DEVICE | {"serial": "L0P1"})
        pod.config.write_text(yaml.safe_dump(pod.settings))
        dataplane.wait_plan(lambda plan: serials(plan) == {"L0P0", "L0P1"}, "both cards")
    finally:
        pod.stop()
        dataplane.stop()


def test_card_cluster_with_a_shared_secret_that_is_replaced(
    short_path: Path, loopback_net: LoopbackNet
) -> None:
    secret, cards = short_path / "secret", short_path / "cards"
    card_cli = f"{softcard_program()} list --json --state-dir {cards}"
    with (
        Card(cards, loopback_net.host(1)),
        cluster_hosts(short_path, loopback_net, 1, secure=True, AWC_CARD_CLI=card_cli) as [host],
    ):
        join_all([host])
        mount_certificate(host, "old", 10, secret)
        settings = {"cluster_hostname": host.api, **certificate_paths(secret)}
        with (
            run_gateway("card-cluster", short_path / "a", **settings) as first,
            run_gateway("card-cluster", short_path / "b", **settings) as second,
        ):
            first.wait_cards(1)
            second.wait_cards(1)
            assert count_hits(second.client, store_blocks(first.client, 20)) == 20

            def days_left() -> int:
                return round((first.monitor.metrics().get((EXPIRY, "leaf"), 0) - time.time()) / 86400)

            wait_until(lambda: days_left() == 10, "the expiry of the first certificate")
            mount_certificate(host, "new", 20, secret)
            assert run_cli("--host", host.cli_target, "pki", "revoke", "--name", "old").returncode == 0
            wait_until(lambda: days_left() == 20, "the expiry of the second certificate", every=0.2)
            with Card(cards, loopback_net.host(1), card_id="xdp1", serial="L0P1"):
                first.wait_cards(2)
                second.wait_cards(2)


def test_cluster_cards_prove_their_identity_unless_their_host_exempts_them(
    short_path: Path, loopback_net: LoopbackNet
) -> None:
    """Threat model: a local user cannot impersonate a card on the card's port. This applies to every NVMe
    queue, and to a gateway that runs from its saved slot plan.
    """
    key, cards, address = new_secret_file(short_path), short_path / "cards", loopback_net.host(1)
    host_settings = {
        "AWC_CARD_CLI": f"{softcard_program()} list --json --state-dir {cards}",
        "AWC_DHCHAP_SECRET_FILE": str(key),
        "AWC_INSECURE_SKIP_VERIFY": "xdp1",
    }
    with (
        Card(cards, address, extra=["--dhchap-secret-file", str(key)]) as software,
        Card(cards, address, card_id="xdp1", serial="HW1"),
        cluster_hosts(short_path, loopback_net, 1, secure=True, **host_settings) as [host],
    ):
        join_all([host])
        mount_certificate(host, "pod", 10, short_path / "secret")
        settings = {"cluster_hostname": host.api, "dhchap_secret_file": str(key)}
        settings |= certificate_paths(short_path / "secret")
        with run_gateway("card-cluster", short_path / "gateway", **settings) as gateway:
            gateway.wait_cards(2)
            assert [card["places"][0]["check"] for card in get_cards(host)["cards"]] == ["checked"] * 2
        host.stop()
        software.stop()
        with (
            Card(short_path / "impostor", address, port=software.address[1]) as impostor,
            run_gateway("card-cluster", short_path / "gateway", **settings) as gateway,
        ):
            # The cluster is down, so this gateway has only its saved plan.
            def faults() -> dict[str, str]:
                return {card.serial: card.fault for card in gateway.monitor.status().cards if not card.active}

            wait_until(lambda: faults() == {"L0P0": "auth-failed"}, "the refusal of only the impostor")
            assert count_hits(gateway.client, store_blocks(gateway.client, 20)) == 20
            assert impostor.stats()["keys"] == 0


def test_expired_certificate_does_not_stop_the_pod(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    past = utc_now() - timedelta(days=2)
    authority = TestAuthority(tmp_path, create_authority("test", str(uuid4()), past))
    files = authority.issue(Role.GATEWAY, "pod", now=past, days=1)
    address = f"{loopback_net.host(2)}:9557"
    pod = Pod(tmp_path / "pod", [loopback_net.host(1)], cluster_security="mtls", metrics=address)
    with pod.start(**certificate_paths(files.ca.parent)):
        samples = pod.wait_status("xkv_gateway_cluster_answered", 0)
        assert samples[f'{EXPIRY}{{certificate="leaf"}}'] < time.time()
        assert probe(address, "/readyz") == 200
