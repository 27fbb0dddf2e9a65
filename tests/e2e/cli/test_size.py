"""The garbage and the wear that `akv size` assumes, against real cards that are full."""

import pytest

from akv.cli.sizing.full_card import SEGMENT_BYTES, full_card
from bench.suites.eviction import read_prompts, replay_on_card


@pytest.mark.parametrize(("segments", "requests"), [(700, 150), (3000, 1000)])
def test_full_card_behaves_as_assumed(segments: int, requests: int) -> None:
    """Neither the generated agents nor these sizes are those from which `akv size` takes its figures."""
    outcome = replay_on_card(read_prompts(None, requests), segments)
    assumed = full_card(segments * SEGMENT_BYTES)
    assert outcome.live_share == pytest.approx(assumed.live_share, abs=0.06)
    assert outcome.amplification == pytest.approx(assumed.write_amplification, abs=0.04)
