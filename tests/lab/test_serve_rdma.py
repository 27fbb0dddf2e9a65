"""`akv serve --card-address rdma://`, with the options of an installed cluster host."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

import akv.cli.commands.serve  # noqa: F401  # so that tools/lab compiles its bytecode on the host
from controlplane.model.nvme import CardPath
from controlplane.server.card import CardHost
from tests.support import roce
from tests.support.akv_command import start_akv_as_nobody
from tests.support.blocks import MIB, count_hits, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import START, wait_until
from tests.support.roce import RDMA_PATH

# The server and its opener each import Python's modules under emulation: 200 s on a busy host.
WAIT_SECONDS = 900
RAM_DISKS = ("/dev/ram0", "/dev/ram1")  # of the guest, whose tmpfs has no direct I/O


@dataclass(frozen=True)
class ServedCard(TestCard):
    @property
    def nqn(self) -> str:
        return f"nqn.2026-01.example.akv:{self.serial.lower()}"


@pytest.mark.timeout(2 * WAIT_SECONDS)
def test_striped_card_serves_over_rdma(tmp_path: Path) -> None:
    directory = Path("/run/akv-test")  # which the cards' user can reach, and which ends with the guest
    directory.mkdir()
    secret = roce.generate_secret(directory)
    shutil.chown(secret, "nobody")
    (directory / "awide-cluster.env").write_text(f"AWC_DHCHAP_SECRET_FILE={secret}\n")
    options = [f"--dir={directory}", f"--cluster-dir={directory}"]
    options += [f"--card-address=rdma://{RDMA_PATH.traddr}", "--card-address=127.0.0.2"]
    with start_akv_as_nobody("serve", *options, *RAM_DISKS) as server:
        server.wait_line("Ready", WAIT_SECONDS, after=START)
        [card] = asyncio.run(CardHost(directory / "cards").listing()).reading.cards
        assert card.paths == (RDMA_PATH, CardPath("tcp", "127.0.0.2", RDMA_PATH.trsvcid))

        with Dataplane(
            tmp_path / "gateway", dhchap_secret_file=str(secret), thread_pool_size=1, io_timeout_ms=10_000
        ) as gateway:
            gateway.apply([ServedCard(card.serial, paths=(RDMA_PATH,))], wait_active=False)
            wait_until(lambda: gateway.status().cards[0].active, "the card is active", WAIT_SECONDS, every=1)
            before = roce.link_bytes()
            with gateway.client() as client:
                blocks = store_blocks(client, 16, MIB // 8)
                assert count_hits(client, blocks) == len(blocks)
                assert roce.link_bytes() - before > 4 * MIB

                # The card is on this host, so only the places of large values cross the link.
                assert wait_until(lambda: gateway.status().cards[0].local_reads, "the drives") == "on"
                blocks = store_blocks(client, 4, MIB // 2)
                assert count_hits(client, blocks) == len(blocks)
            metrics = gateway.status().cards[0].metrics
            assert metrics["local_puts_total"] == metrics["local_gets_total"] == len(blocks)
