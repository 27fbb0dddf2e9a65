"""The page, the commands and the metrics show a full card, whose blocks take less than its capacity."""

from __future__ import annotations

import os
import re
from pathlib import Path

import akv_client
from playwright.sync_api import Browser, expect

from akv.cli.local import LocalCluster
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT
from tests.support.blocks import MIB, random_keys
from tests.support.cli import query
from tests.support.peers import new_secret
from tests.support.procs import wait_until
from tests.support.watched_server import Server, serve, watch

BLOCK = os.urandom(MIB // 2)


def write(client: akv_client.Client, mib: int) -> None:
    for _ in range(mib):
        assert client.put(random_keys(2), [BLOCK] * 2) == [akv_client.Status.OK] * 2


def wait_for_state(server: Server, *, full: bool) -> None:
    """Wait until the status and the gateway's metric agree about the only card."""
    metric = re.compile(rf"^xkv_gateway_storage_group_full\S+ {full:d}", re.MULTILINE)
    wait_until(
        lambda: (
            [card["full"] for card in server.status()["cards"]] == [full] and metric.search(server.metrics())
        ),
        f"the card to be full: {full}",
        START_TIMEOUT,
        every=0.5,
    )


def test_card_is_full_until_it_grows_or_is_cleared(
    browser: Browser, short_path: Path, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    own, other = addresses = [loopback_net.host(1), loopback_net.host(2)]
    peers = ["--peers", ",".join(addresses), "--secret", new_secret(short_path / "secret"), "--card-address"]
    directory = short_path / "owner"
    with serve(short_path / "peer", "--no-drives", *peers, other) as peer:
        with serve(directory, "--capacity=64M", *peers, own) as server, server.connect() as client:
            write(client, 32)
            wait_for_state(server, full=False)
            write(client, 96)
            wait_for_state(server, full=True)
            assert re.search(r"Space: .* of 64 MiB used \(\d\d%\), full\n", server.akv("status"))
            assert re.search(r"\bfull\b", server.akv("stats"))
            assert re.search(r"^akv_card_full\S+ 1", server.metrics(), re.MULTILINE)
            wait_for_state(peer, full=True)
            with watch(browser, server, tmp_path) as page:
                expect(page.locator(".tile", has_text="Fill of cards")).to_contain_text("%), full")
                expect(page.locator("#cards tbody")).to_contain_text("%), full")
            assert server.program.stop() == 0

        with serve(directory, *peers, own) as server:
            wait_for_state(server, full=True)
            assert server.program.stop() == 0

        with serve(directory, "--capacity=96M", *peers, own) as server, server.connect() as client:
            wait_for_state(server, full=False)
            wait_for_state(peer, full=False)
            write(client, 96)
            wait_for_state(server, full=True)
            server.akv("namespace", "clear", "test")
            wait_for_state(server, full=False)
            assert ", full" not in server.akv("status")


def test_cluster_shows_its_full_card() -> None:
    with LocalCluster(capacity=64 * MIB, persistent=True, hosts=1) as cluster:
        with cluster.gateway.connect(timeout=60) as client:
            write(client, 128)
        wait_until(lambda: query(cluster, "stats")["usage"][0]["full"], "a full card", START_TIMEOUT, every=1)
