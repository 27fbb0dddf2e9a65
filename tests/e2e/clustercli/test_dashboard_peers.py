"""The page, `akv status` and the metrics show what a peer knows about its own cards."""

from __future__ import annotations

import os
import re
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import psutil
from playwright.sync_api import Browser, expect

from controlplane.base.programs import find_program
from tests.support.addresses import LoopbackNet
from tests.support.dashboard import tile
from tests.support.peers import Chat, new_secret
from tests.support.procs import wait_until
from tests.support.watched_server import Server, serve, watch


def fault(server: Server, *words: str) -> None:
    control = [find_program("akv-softcard"), "ctl", f"--state-dir={server.directory}/cards", "--id=xdp0"]
    subprocess.run([*control, "fault", *words], check=True, timeout=60)


def test_card_of_a_peer(
    browser: Browser, short_path: Path, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    addresses = [loopback_net.host(1), loopback_net.host(2)]
    secret = new_secret(short_path / "secret")
    options = ["--capacity=32M", "--peers", ",".join(addresses), "--secret", secret]
    host = socket.gethostname()
    with ExitStack() as stack:
        reader, owner = (
            stack.enter_context(serve(short_path / address, *options, "--card-address", address))
            for address in addresses
        )
        page = stack.enter_context(watch(browser, reader, tmp_path))
        row = page.locator("#remote-cards tbody")
        expect(row).to_contain_text(f"{host}healthy")
        reader.expect_health(page, "healthy")
        [serial] = (card["serial"] for card in reader.status()["cards"] if card["remote"])

        def expect_state(state: str) -> None:
            expect(row).to_contain_text(f"{host}{state}")
            sample = f'akv_remote_card_state{{host="{host}",serial="{serial}",state="{state}"}} 1'
            wait_until(lambda: sample in reader.metrics(), sample, every=0.5)

        for operation in ("file-write", "file-read"):
            fault(owner, operation, "error", "error=EIO")
        with owner.connect() as client:
            Chat(blocks=1).store(client)
        expect_state("sick")
        cause = f"drive failed: {owner.directory}/akv.card.*{os.strerror(5)}"
        expect(row).to_contain_text(re.compile(cause))
        expect(page.locator("#alarms")).to_contain_text(re.compile(f"card-sick {serial}: on {host}: {cause}"))
        expect(tile(page, "Remote cards")).to_have_text("0 of 1")
        reader.expect_health(page, "degraded")
        assert re.search(f"WARNING card-sick {serial}: on {host}: {cause}", reader.akv("status"))
        card = reader.status()["cards"][0]
        assert (card["serial"], card["host"], card["state"], card["serving"]) == (serial, host, "sick", False)
        assert re.match(cause, card["reason"])
        assert f'akv_alarm{{name="card-sick",severity="warning",subject="{serial}"}} 1' in reader.metrics()

        fault(owner, "clear")
        expect_state("healthy")
        reader.expect_health(page, "healthy")

        # The card keeps serving while only its supervisor is suspended.
        supervisor = psutil.Process(owner.program.pid)
        supervisor.suspend()
        try:
            expect_state("unknown")
            expect(row).to_contain_text(re.compile(rf"{host} last reported on the card \d+ s ago"))
        finally:
            supervisor.resume()
        expect_state("healthy")
