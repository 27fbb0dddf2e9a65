"""The curve of `akv size` against replays on real cards that are full."""

from __future__ import annotations

import pytest

from akv.cli.local import LocalCluster
from akv.cli.replay.replayer import Replayer
from akv.cli.replay.synthetic import load_workload
from akv.cli.replay.trace import BLOCK_TOKENS, block_key
from akv.cli.replay.workload import Request
from akv.cli.sizing.curve import UNLIMITED, compute_curve
from akv.cli.sizing.layout import Layout
from akv.cli.sizing.report import VALUE_OVERHEAD_BYTES

BLOCK_BYTES = 256
CAPACITY_BLOCKS = 4000


@pytest.mark.parametrize(("cards", "tolerance"), [(1, 0.01), (4, 0.1)])
def test_full_cards_hit_as_predicted(cards: int, tolerance: float) -> None:
    # A replay stores the partial block at the end of a prompt too.
    requests = [
        Request(BLOCK_TOKENS * len(r.block_ids), r.ranges) for r in load_workload(None, 1200).requests
    ]
    layout = Layout(BLOCK_TOKENS, BLOCK_BYTES, full_chunks=1)
    predicted, unlimited = compute_curve(requests, BLOCK_TOKENS, layout, [CAPACITY_BLOCKS, UNLIMITED])
    assert predicted.read_chunks < 0.7 * unlimited.read_chunks

    capacity = CAPACITY_BLOCKS // cards * (BLOCK_BYTES + VALUE_OVERHEAD_BYTES)
    settings = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000}  # A busy machine must not cause misses.
    with (
        LocalCluster(cards=cards, capacity=capacity, settings=settings) as cluster,
        cluster.gateway.connect(strict=True, timeout=60.0) as client,
    ):
        replayer = Replayer(client, BLOCK_BYTES)
        for request in requests:
            replayer.serve(list(map(block_key, request.block_ids)))
    assert replayer.totals.hit_blocks == pytest.approx(predicted.read_chunks, rel=tolerance)
    assert replayer.totals.stored_blocks == pytest.approx(predicted.written_chunks, rel=tolerance)
