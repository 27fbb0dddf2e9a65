"""The dashboard, `akv status` and the metrics agree: for one server, for peers, and in a cluster."""

from __future__ import annotations

import json
import re
import signal
import socket
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import Browser, expect

from akv.cli.local import LocalCluster
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT
from tests.support.cli import cli, query
from tests.support.dashboard import assert_fits_the_window, open_page, tile
from tests.support.peers import Chat, new_secret
from tests.support.procs import Program, python_module, wait_until
from tests.support.watched_server import serve, watch


def test_one_server(browser: Browser, short_path: Path, tmp_path: Path) -> None:
    drives = [short_path / f"nvme-SAMSUNG_MZQL23T8HCLS-00A07_S64HNE0T50000{number}" for number in range(8)]
    for drive in drives:
        drive.mkdir()
    with (
        serve(short_path, "--capacity=16M", "--drives-per-card=1", *drives) as server,
        watch(browser, server, tmp_path) as page,
    ):
        server.expect_health(page, "healthy")
        expect(page.locator("h2")).to_have_text(["Alarms and notes", "Cache", "Cards", "Gateways"])
        expect(page.locator("#gateways")).to_contain_text(socket.gethostname())
        assert not re.findall("election|slot|certificate|xdp", page.inner_text("body").lower())

        expect(page.locator("#cache")).to_contain_text("No engine is connected")
        expect(page.locator("#cache")).to_contain_text(f"akv run --dir {short_path} vllm serve MODEL")
        expect(page.locator("#cache .plot")).to_have_count(0)
        with server.connect() as client:
            client.announce({"model": {"weights": "0" * 8}})
            Chat().store(client)
            expect(page.locator("#cache .charts .plot")).to_have_count(4)
            expect(page.locator("#cache")).not_to_contain_text("No engine is connected")

        for path in (short_path / "engines/gateway.sock", short_path / "gateway.sock"):
            moved = path.rename(short_path / "moved")
            server.expect_health(page, "degraded")
            expect(page.locator("#alarms")).to_contain_text("socket-missing")
            assert "socket-missing" in server.akv("status")
            moved.rename(path)
            server.expect_health(page, "healthy")

        last = server.child("--id=xdp7")
        assert last is not None
        last.suspend()
        expect(page.locator("#cards tbody").first).to_contain_text(re.compile(f"sick.*{drives[-1]}"))
        expect(tile(page, "Cards")).to_have_text("7 of 8")
        expect(page.locator("#cards tbody")).to_have_count(8)
        assert_fits_the_window(page)


def test_restarted_server_is_starting(browser: Browser, short_path: Path, tmp_path: Path) -> None:
    with serve(short_path, "--capacity=16M") as first, watch(browser, first, tmp_path) as page:
        first.expect_health(page, "healthy")
        assert first.program.stop() == 0
        expect(tile(page, "Health")).to_have_text("unknown")
        with serve(short_path, "--capacity=16M", wait=False) as server:
            # Python needs far longer to import the dataplane than this test needs to find the process.
            dataplane = wait_until(lambda: server.child("dataplane"), "the dataplane", START_TIMEOUT)
            dataplane.suspend()
            expect(tile(page, "Health")).to_have_text("starting")
            expect(page.locator("#alarms .badge.bad")).to_have_count(0)
            assert [alarm["name"] for alarm in server.status()["alarms"]] == ["starting"]
            dataplane.resume()

            def has_started() -> bool:
                health = server.status()["health"]
                assert health in ("starting", "healthy")
                return bool(health == "healthy")

            wait_until(has_started, "the server to be healthy", START_TIMEOUT)
            server.expect_health(page, "healthy")


def test_peers(browser: Browser, short_path: Path, tmp_path: Path, loopback_net: LoopbackNet) -> None:
    addresses = [loopback_net.host(1), loopback_net.host(2)]
    options = [
        "--capacity=128M",
        "--peers",
        ",".join(addresses),
        "--secret",
        new_secret(short_path / "secret"),
    ]
    with ExitStack() as stack:
        reader, peer = (
            stack.enter_context(serve(short_path / address, *options, "--card-address", address))
            for address in addresses
        )
        page = stack.enter_context(watch(browser, reader, tmp_path))
        remote = page.locator("#remote-cards tbody")
        expect(remote).to_contain_text(f"{socket.gethostname()}healthy")
        reader.expect_health(page, "healthy")
        for title in ("Cards", "Remote cards"):
            expect(tile(page, title)).to_have_text("1 of 1")

        chat = Chat(blocks=10)
        with peer.connect() as client:
            chat.store(client)
            Chat(blocks=70).store(client)
        with reader.connect() as client:
            wait_until(lambda: chat.restore(client) == chat.blocks, "a full hit")
        expect(tile(page, "Fill of cards")).to_have_text("8%")
        expect(remote).to_contain_text("80 MiB of 128 MiB used")
        screen = reader.akv("status")
        assert "Space:      10 MiB of 128 MiB used (8%)" in screen
        assert (
            f"connected, 80 MiB of 128 MiB used ({tile(page, 'Fill of remote cards').inner_text()})" in screen
        )
        assert_fits_the_window(page)

        peer.program.send_signal(signal.SIGKILL)
        expect(remote).to_contain_text("sick")
        expect(remote).not_to_contain_text("used")
        expect(tile(page, "Remote cards")).to_have_text("0 of 1")
        reader.expect_health(page, "degraded")
        assert reader.akv("stats").count("of 128 MiB") == 1


def test_cluster_with_and_without_a_gateway(browser: Browser, short_path: Path, tmp_path: Path) -> None:
    with LocalCluster(cards=3, capacity=64 << 20, hosts=1, gateways=0) as cluster:
        endpoint = cluster.hosts[0].endpoint
        card = cluster.cards[-1]
        with (
            Program(python_module("clustercli", "--host", endpoint, "dashboard", "--port=0")) as dashboard,
            open_page(browser, dashboard, tmp_path) as page,
        ):
            expect(tile(page, "Health")).to_have_text("healthy")
            card.suspend()
            expect(page.locator("#cards tbody").first).to_contain_text(f"{card.serial}storage-1unknown")
            expect(tile(page, "Cards")).to_have_text("2 of 3")
            expect(tile(page, "Health")).to_have_text("degraded")
            assert "card-unknown" in cli(cluster, "alarms").stdout
            [slot] = (slot for slot in query(cluster, "plan")["slots"] if slot["xdp_serial"] == card.serial)
            assert (slot["health_xdp"], slot["routable"]) == (2, True)
            card.resume()
            expect(tile(page, "Cards")).to_have_text("3 of 3")

        config = short_path / "gateway.yaml"
        config.write_text(json.dumps({"cluster_hostname": endpoint, "cluster_security": "insecure-loopback"}))
        with (
            serve(short_path, "--no-drives", "--config", config) as server,
            watch(browser, server, tmp_path) as page,
        ):
            expect(tile(page, "Remote cards")).to_have_text("3 of 3")
            server.expect_health(page, "healthy")
            card.kill()
            expect(page.locator("#remote-cards tbody").first).to_contain_text(
                f"{card.serial}{card.address}sick"
            )
            expect(tile(page, "Remote cards")).to_have_text("2 of 3")
            server.expect_health(page, "degraded")
            assert f"Card {card.serial}: NOT SERVING, sick, on {card.address}" in server.akv("status")

            dataplane = server.child("dataplane")
            assert dataplane is not None
            dataplane.suspend()
            last = page.locator("#remote-cards tbody").last
            expect(last).to_contain_text(re.compile("unknown.*gateway is starting or down"))
