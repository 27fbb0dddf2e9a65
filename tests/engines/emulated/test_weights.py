"""Blocks belong to the weights and the adapter that computed them, whatever changes in a running engine.

`make soak` sets AKV_HISTORY_SEED, for other histories.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING
from uuid import uuid4

import pytest
from akv_client.connector_options import DEFAULT_CHUNK_TOKENS

from bench.vllm.emulated.config import EngineConfig, Gpu
from bench.vllm.emulated.layouts import DENSE
from bench.vllm.emulated.results import Reply, WrongKvError
from tests.support.emulated_checkpoints import OTHER_WEIGHTS
from tests.support.emulated_history import HISTORY_LAYOUTS, Scenario
from tests.support.emulated_replica import LORA_FLAGS, REPLY_TOKENS, EmulatedReplica
from tests.support.emulated_testbed import CPU_TIER, EmulatedTestbed
from tests.support.weight_faults import RELEASE_FILE
from tests.support.weight_history import Prompt, WeightHistory

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

SEED = os.environ.get("AKV_HISTORY_SEED", "0")
SPAN = 128
BLOCKS = 512
STEP_TOKENS = 64  # A prefill takes several steps, each of which stores.
FLAGS = LORA_FLAGS | {"max_num_batched_tokens": STEP_TOKENS}
BUGS = "tests.support.emulated_bugs"
HOLD_HASHES = "tests.support.weight_faults:hold_hashes"
STORED = DEFAULT_CHUNK_TOKENS


def start_history(
    testbed: EmulatedTestbed, scenario: Scenario, setup: str | None = None
) -> tuple[WeightHistory[Reply], list[EmulatedReplica]]:
    def start(weights: int) -> Engine:
        return testbed.engine(
            HISTORY_LAYOUTS[scenario.layout],
            ranks=scenario.ranks,
            blocks=BLOCKS,
            sibling=CPU_TIER if scenario.tier else None,
            options=scenario.options(),
            flags=FLAGS,
            gpu=Gpu(late_flush=scenario.late_flush),
            setup=setup,
            weights=weights,
        )

    span = max(SPAN, scenario.chunk_tokens or DEFAULT_CHUNK_TOKENS)
    flags = LORA_FLAGS | {"enable_prefix_caching": False, "max_model_len": 8 * span}
    reference = testbed.start(EngineConfig(DENSE, BLOCKS, flags=flags))

    def is_right(prompt: Prompt, reply: Reply, weights: int, adapter: int | None) -> bool:
        reference.update_weights(weights)
        name = None if adapter is None else f"version{adapter}"
        return reference.complete(prompt, REPLY_TOKENS, name).token_ids == reply.token_ids

    for version in range(3):
        reference.write_adapter(f"version{version}", version)
        reference.load_adapter(f"version{version}")
    seed = f"{scenario}/{SEED}"
    replicas = [EmulatedReplica(start, f"{seed}/{index}") for index in range(2)]
    return WeightHistory(replicas, is_right, seed, span), replicas


@pytest.mark.parametrize(
    "scenario",
    [
        Scenario("dense", chunk_tokens=64, tier=True),
        Scenario("dense"),
        Scenario("mla", ranks=2, chunk_tokens=1, late_flush=True),
        Scenario("odd_window", ranks=2, chunk_tokens=128),
        Scenario("window", tier=True, late_flush=True),
        Scenario("recurrent", chunk_tokens=1, tier=True),
        Scenario("recurrent", ranks=2, chunk_tokens=1),
    ],
    ids=str,
)
def test_history(testbed: EmulatedTestbed, scenario: Scenario) -> None:
    history, replicas = start_history(testbed, scenario)
    history.expect_sharing()
    history.run()
    history.expect_sharing_after_update()
    history.expect_sharing_of_adapters()
    history.verify()
    print(dict(history.counts))
    for replica in replicas:
        testbed.assert_clean(replica.engine)


@pytest.mark.parametrize(
    "bug",
    [
        "overlook_update_calls",
        "overlook_plain_resets",
        "identify_adapters_by_path",
        "continue_from_stale_blocks",
        "store_before_the_checksum",
    ],
)
def test_planted_bug_is_caught(testbed: EmulatedTestbed, bug: str) -> None:
    history, _ = start_history(testbed, Scenario("dense", chunk_tokens=1), setup=f"{BUGS}:{bug}")

    def search() -> None:
        for _ in range(10):
            history.run()

    with pytest.raises(WrongKvError):
        search()
    print(f"{bug}: caught after {history.counts['requests']} requests")


@pytest.mark.gate
@pytest.mark.parametrize("sleeps", [False, True])
def test_each_version_of_the_weights_keeps_its_hits(testbed: EmulatedTestbed, sleeps: bool) -> None:
    prompt = testbed.tokens(STORED + 1)
    engine = testbed.engine(DENSE)
    engine.complete(prompt)
    for weights, cached in [(1, 0), (2, 0), (1, STORED), (0, STORED)]:
        (engine.sleep_and_wake if sleeps else engine.update_weights)(weights)
        reply = engine.complete(prompt)
        assert (reply.cached_tokens, reply.external_tokens) == (cached, cached)


@pytest.mark.gate
def test_settings_still_count_after_an_update(testbed: EmulatedTestbed) -> None:
    prompt = testbed.tokens(STORED + 1)
    engines = [testbed.engine(DENSE, options=options) for options in ({}, {"model_id": "other"}, {})]
    for engine in engines:
        engine.update_weights(1)
    assert [engine.complete(prompt).cached_tokens for engine in engines] == [0, 0, STORED]


@pytest.mark.parametrize("load_format", [pytest.param("auto", marks=pytest.mark.gate), "dummy"])
def test_direct_update_that_overlaps_a_request_reaches_no_other_replica(
    testbed: EmulatedTestbed, load_format: str
) -> None:
    engine, untouched = (testbed.engine(DENSE, flags={"load_format": load_format}) for _ in range(2))
    before, during, after = (testbed.tokens(STORED + 1) for _ in range(3))
    engine.complete(before)
    engine.stream_weights(1, during)
    engine.complete(after)
    assert [untouched.complete(prompt).cached_tokens for prompt in (before, during, after)] == [STORED, 0, 0]


@pytest.mark.parametrize("start", [0, STORED // 2])
def test_scoring_request_neither_leaves_nor_meets_stale_blocks(testbed: EmulatedTestbed, start: int) -> None:
    prompt = testbed.tokens(STORED + 1)
    engine = testbed.engine(DENSE)
    for weights in (1, 2):
        testbed.evict(engine)
        engine.score(prompt, start)
        engine.update_weights(weights)
        assert engine.complete(prompt).cached_tokens == 0
    engine.update_weights(3)
    engine.score(prompt, start)
    assert engine.complete(prompt).cached_tokens == 0


def test_call_that_changes_nothing_costs_no_hits(testbed: EmulatedTestbed) -> None:
    prompt = testbed.tokens(STORED + 1)
    engine = testbed.engine(DENSE)
    engine.submit(prompt, max_tokens=2 * STORED)
    for _ in range(STORED // 4):
        engine.step(4)
        engine.update_weights(0)
    engine.wait_idle()
    [reply] = engine.take_replies()
    continued = [*prompt, *reply.token_ids]
    assert engine.complete(continued).external_tokens == 0  # The device has it all.
    testbed.evict(engine)
    assert engine.complete(continued).external_tokens == 3 * STORED


def test_last_request_that_ends_during_a_check_is_forgotten(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE)
    engine.complete(testbed.tokens(1))
    request = engine.submit(testbed.tokens(1), max_tokens=STORED)
    engine.update_weights(0)
    engine.step()  # This step starts the check, and the next one is scheduled before its report arrives.
    engine.abort(request)
    testbed.assert_clean(engine)


@pytest.mark.parametrize("reset_first", [False, True])
def test_routers_see_the_usual_hashes_after_an_update_with_a_reset(
    testbed: EmulatedTestbed, reset_first: bool
) -> None:
    prompt = testbed.tokens(STORED + 1)
    engine = testbed.engine(DENSE, kv_events=True)

    def device_hashes() -> list[object]:
        engine.take_events()
        assert engine.complete(prompt).cached_tokens == 0
        return [event["block_hashes"] for event in engine.take_events() if event.get("medium") == "GPU"]

    before = device_hashes()
    if reset_first:
        engine.sleep_and_wake(weights=1)
    else:
        engine.update_weights(1)
        assert engine.reset(connector=False)
    assert device_hashes() == before != []


def read_adapter_again_during_a_prefill(testbed: EmulatedTestbed, setup: str | None = None) -> int:
    """Return the tokens that another engine, which has the first adapter, restores afterwards."""
    flags = FLAGS | {"max_cpu_loras": 1}
    gpu = Gpu(late_flush=True)  # A runner that polls may report the change before the next stores are sent.
    writer, reader = (testbed.engine(DENSE, flags=flags, gpu=gpu, setup=setup) for _ in range(2))
    for engine in (writer, reader):
        engine.write_adapter("tuned", 0)
        engine.load_adapter("tuned")
    prompt = testbed.tokens(8 * SPAN)
    writer.submit(prompt, adapter="tuned")
    while writer.stats().steps < 4:
        writer.step()
    writer.write_adapter("tuned", 1)
    writer.write_adapter("other", 0)
    writer.load_adapter("other")  # It evicts the first.
    writer.wait_idle()
    testbed.assert_clean(writer)
    return reader.complete(prompt, adapter="tuned").cached_tokens


@pytest.mark.gate
@pytest.mark.usefixtures("small_chunks")
def test_adapter_that_changes_under_a_request_spoils_no_block(testbed: EmulatedTestbed) -> None:
    assert read_adapter_again_during_a_prefill(testbed) <= 4 * STEP_TOKENS


@pytest.mark.usefixtures("small_chunks")
def test_store_after_an_adapter_changed_is_caught(testbed: EmulatedTestbed) -> None:
    with pytest.raises(WrongKvError):
        read_adapter_again_during_a_prefill(testbed, f"{BUGS}:store_after_an_adapter_changed")


@pytest.fixture
def tenant() -> dict[str, object]:
    """The options for a namespace in which no earlier test has left the checkpoint's hash."""
    return {"namespace": uuid4().hex}


@pytest.mark.parametrize("when", ["replace_during_the_load", "replace_before_the_hash"])
def test_replaced_checkpoint_does_not_name_the_loaded_weights(
    testbed: EmulatedTestbed, tenant: dict[str, object], when: str
) -> None:
    prompt = testbed.tokens(STORED + 1)
    engine = testbed.engine(DENSE, options=tenant, setup=f"tests.support.emulated_checkpoints:{when}")
    engine.complete(prompt)
    assert testbed.engine(DENSE, options=tenant, weights=OTHER_WEIGHTS).complete(prompt).cached_tokens == 0
    testbed.evict(engine)
    assert engine.complete(prompt).cached_tokens == STORED


def test_engine_serves_while_its_checkpoint_is_hashed(
    testbed: EmulatedTestbed, tenant: dict[str, object]
) -> None:
    early, late = (testbed.tokens(STORED + 1) for _ in range(2))
    testbed.timeouts.clear()
    engine = testbed.engine(DENSE, options=tenant, setup=HOLD_HASHES)

    def restores(prompt: list[int]) -> bool:
        testbed.evict(engine)
        return engine.complete(prompt).cached_tokens == STORED

    assert [restores(early), restores(early)] == [False, False]
    (testbed.directory / RELEASE_FILE).touch()
    testbed.cluster.wait_until(lambda: restores(late), "the engine to use the cache")
    assert not restores(early)


def test_second_engine_hits_without_a_hash_of_its_own(
    testbed: EmulatedTestbed, tenant: dict[str, object]
) -> None:
    prompt = testbed.tokens(STORED + 1)
    testbed.engine(DENSE, options=tenant).complete(prompt)
    assert testbed.engine(DENSE, options=tenant, setup=HOLD_HASHES).complete(prompt).cached_tokens == STORED


def test_checkpoint_data_outside_the_parameters_counts(
    testbed: EmulatedTestbed, tenant: dict[str, object]
) -> None:
    setup = "tests.support.emulated_checkpoints:load_outside_the_parameters"
    writer, equal, other = (
        testbed.engine(DENSE, options=tenant, setup=setup, weights=weights) for weights in (1, 1, 2)
    )
    prompt = testbed.tokens(STORED + 1)
    writer.complete(prompt)
    testbed.evict(writer)
    hits = [engine.complete(prompt).cached_tokens for engine in (other, equal, writer)]
    assert hits == [0, STORED, STORED]

    for engine, hit in ((writer, 0), (equal, STORED)):
        engine.update_weights(3)
        testbed.evict(engine)
        assert engine.complete(prompt).cached_tokens == hit
        engine.wait_idle()


@pytest.mark.gate
def test_update_before_the_first_step_shares_nothing_with_the_old_weights(testbed: EmulatedTestbed) -> None:
    first, second = (testbed.tokens(STORED + 1) for _ in range(2))
    old, new = (testbed.engine(DENSE) for _ in range(2))
    old.complete(first)
    new.update_weights(1)
    assert [reply.cached_tokens for reply in new.complete_all([first, second])] == [0, 0]
    assert old.complete(second).cached_tokens == 0


def test_engine_sleeps_resets_and_scores_before_its_first_step(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE)
    engine.sleep_and_wake(drain=False)
    assert engine.reset()
    engine.score(testbed.tokens(STORED + 1), 0)
    testbed.assert_clean(engine)
