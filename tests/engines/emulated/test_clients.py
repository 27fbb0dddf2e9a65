"""No field of a request lets its client spoil another client's KV, or raise an exception into the engine."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from bench.vllm.emulated.layouts import DENSE, LAYOUTS
from tests.support.emulated_replica import LORA_FLAGS
from tests.support.emulated_testbed import CPU_TIER, FOREIGN, EmulatedTestbed
from tests.support.vllm_requests import FOR_PREFILL, HostileFields

STORED = 512


def transfer_params(**params: object) -> dict[str, Any]:
    return {"extra_args": {"kv_transfer_params": params}}


@pytest.mark.parametrize("sibling", [None, CPU_TIER, FOREIGN], ids=["alone", "tier", "foreign"])
def test_shifted_positions_reach_no_other_request(
    testbed: EmulatedTestbed, sibling: Mapping[str, object] | None
) -> None:
    """Threat model: a client of vLLM cannot store wrong KV for other clients through `kv_transfer_params`."""
    engine = testbed.engine(DENSE, sibling=sibling)
    # The second request arrives after a reset, and so must wait for its keys.
    for _ in range(2):
        prompt = testbed.tokens(2 * STORED + 1)
        engine.complete(prompt[: STORED + 1], **transfer_params(mrope_position_delta=-1000, **FOR_PREFILL))
        assert engine.complete(prompt).cached_tokens == (0 if sibling is FOREIGN else STORED)
        testbed.evict(engine)
        assert engine.complete(prompt).external_tokens == 2 * STORED
        testbed.evict(engine)
    engine.complete(prompt, **transfer_params(mrope_position_delta=[1]))
    testbed.assert_clean(engine)


def test_prefill_engine_caches_disaggregated_requests(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE, sibling=FOREIGN)
    prompt = testbed.tokens(STORED + 1)
    for cached in (0, STORED):
        assert engine.complete(prompt, **transfer_params(**FOR_PREFILL)).external_tokens == cached
        testbed.evict(engine)


@pytest.mark.parametrize(
    ("layout", "batches"),
    [
        pytest.param("dense", 10, marks=pytest.mark.gate),
        *((layout, 100) for layout in ("dense", "window", "recurrent")),
    ],
)
def test_random_fields_raise_nothing(testbed: EmulatedTestbed, layout: str, batches: int) -> None:
    """Threat model: a client of vLLM cannot stop the engine through akv's connector."""
    flags = LORA_FLAGS | {"scheduling_policy": "priority"}
    engine = testbed.engine(LAYOUTS[layout], flags=flags, kv_events=True)
    engine.write_adapter("tuned", 1)
    engine.load_adapter("tuned")
    rng = testbed.random
    fields = HostileFields(rng)
    document = testbed.tokens(2 * STORED + 1)
    for _ in range(batches):
        for _ in range(12):
            request_id = engine.submit(
                fields.prompt(document),
                max_tokens=rng.choice([1, 2, 5]),
                cache_salt=fields.cache_salt(),
                adapter=rng.choice([None, None, "tuned"]),
                priority=rng.choice([0, -(1 << 63), (1 << 63) - 1]),
                extra_args=fields.extra_args(),
                skip_reading_prefix_cache=rng.choice([None, None, False, True]),
                prompt_logprobs=rng.choice([None, None, None, 0]),
            )
            engine.step(rng.randrange(3))
            if rng.random() < 0.2:
                engine.abort(request_id)
        testbed.evict(engine)
        assert {reply.finish_reason for reply in engine.take_replies()} <= {"length", "abort"}
    engine.complete(document)
    testbed.evict(engine)
    assert engine.complete(document).external_tokens == 2 * STORED
    testbed.assert_clean(engine)
