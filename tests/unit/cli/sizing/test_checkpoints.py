"""The checkpoints that `akv size` counts: they are the connector's, and thinning them pays."""

from __future__ import annotations

from dataclasses import asdict

import pytest
from akv_client.vllm.chunks.checkpoints import Checkpoints
from hypothesis import given, settings
from hypothesis import strategies as st

from akv.cli.replay.synthetic import load_workload
from akv.cli.sizing.catalog import parse_model
from akv.cli.sizing.curve import UNLIMITED, compute_curve
from akv.cli.sizing.layout import Engine, Layout, plan_layout
from bench.model_configs import CONFIGS

BLOCK = 4


class EveryInterval(Layout):
    """The baseline, which keeps every periodic checkpoint of a prefill."""

    def checkpoints(self, start: int, junction: int, tokens: int) -> list[int]:
        blocks = tokens // self.block_tokens
        return sorted(
            end for end in {junction, blocks, *range(0, blocks, self.interval_blocks)} if end > start
        )


def follow_connector(checkpoints: Checkpoints, start: int, step: int) -> list[int]:
    """Return the positions in tokens that a prefill keeps: of states, or of windows if `step` is 0."""
    kept = [start]
    position = start
    end = checkpoints.prefill_end // BLOCK * BLOCK
    while position < end:
        wanted = (
            checkpoints.next_state(position, kept[-1], step) if step else checkpoints.next_window(position)
        )
        position = min(wanted, position + (step or BLOCK))
        if position == wanted or position >= end:
            kept.append(min(position, end))
    return kept[1:]


@settings(deadline=None, derandomize=True, max_examples=300)
@given(
    st.lists(st.integers(2, 600), min_size=3, max_size=3), st.integers(1, 4), st.just(0) | st.integers(1, 40)
)
def test_checkpoints_are_those_of_the_connector(positions: list[int], interval: int, step: int) -> None:
    restored, matched, tokens = sorted(positions)
    start = restored // BLOCK
    junction = matched // BLOCK
    layout = Layout(BLOCK, 1, 1, 1, 1, interval_blocks=interval, step_blocks=step)
    prompt_ends = () if step else ((tokens - 1) // BLOCK * BLOCK,)
    checkpoints = Checkpoints(interval * BLOCK, tokens, junction * BLOCK, prompt_ends=prompt_ends)
    kept = follow_connector(checkpoints, start * BLOCK, step * BLOCK)
    assert [end * BLOCK for end in layout.checkpoints(start, junction, tokens)] == kept


@pytest.mark.parametrize("model", ["Qwen3-Next-80B", "Qwen3.5-35B", "gemma-3-27b"])
def test_thinning_saves_writes_and_keeps_hits(model: str) -> None:
    workload = load_workload(None, 1500)
    layout = plan_layout(parse_model(CONFIGS[model]), Engine())
    [thin] = compute_curve(workload.requests, workload.block_tokens, layout, [UNLIMITED])
    [every] = compute_curve(
        workload.requests, workload.block_tokens, EveryInterval(**asdict(layout)), [UNLIMITED]
    )
    tokens = sum(request.tokens for request in workload.requests)
    assert thin.written_chunks < 0.65 * every.written_chunks
    assert tokens - thin.hit_tokens < 1.02 * (tokens - every.hit_tokens)
