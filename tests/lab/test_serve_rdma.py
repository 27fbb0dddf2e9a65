"""`akv serve --card-address rdma://`, with the cards under their own user, as on an installed host."""

from __future__ import annotations

import tempfile
from pathlib import Path

import akv_client

import controlplane.apps.akv_control  # noqa: F401
from tests.support import roce
from tests.support.akv_command import start_akv
from tests.support.blocks import MIB, count_hits, store_blocks
from tests.support.roce import RDMA_PATH

START_SECONDS = 900


def test_striped_card_serves_over_rdma() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        options = ["--dir", directory, "--capacity=32M", "--card-user=nobody"]
        options += [f"--card-address=rdma://{RDMA_PATH.traddr}", directory / "first", directory / "second"]
        with start_akv("serve", *options, AKV_CONFIG_IO_TIMEOUT_MS="10000") as server:
            server.wait_line("Ready", START_SECONDS)
            before = roce.link_bytes()
            socket = str(directory / "gateway.sock")
            with akv_client.connect(socket, namespace="test", strict=True, timeout=120) as client:
                blocks = store_blocks(client, 4, MIB // 2)
                assert count_hits(client, blocks) == len(blocks)
            assert roce.link_bytes() - before > 4 * MIB
