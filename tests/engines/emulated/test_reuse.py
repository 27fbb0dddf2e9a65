"""The tokens that requests find cached, with the connector's default checkpoints."""

import re

import pytest

from bench.vllm.emulated.layouts import DENSE, LAYOUTS
from tests.support.emulated_testbed import IO_PATHS, EmulatedTestbed, IoPath

both_paths = pytest.mark.parametrize("path", IO_PATHS)
hybrid_layouts = pytest.mark.parametrize("layout", ["window", "recurrent"])


@both_paths
@hybrid_layouts
def test_branch_resumes_at_the_last_checkpoint(testbed: EmulatedTestbed, layout: str, path: IoPath) -> None:
    engine = testbed.engine(LAYOUTS[layout], path)
    prompt = testbed.tokens(3000)
    engine.complete(prompt)
    for shared, cached in [(1500, 0), (2900, 2048)]:
        testbed.evict(engine)
        assert engine.complete(prompt[:shared] + testbed.tokens(100)).cached_tokens == cached


@both_paths
@hybrid_layouts
def test_reply_has_checkpoints_too(testbed: EmulatedTestbed, layout: str, path: IoPath) -> None:
    engine = testbed.engine(LAYOUTS[layout], path)
    chat = testbed.tokens(950)
    chat += engine.complete(chat, 250).token_ids
    testbed.evict(engine)
    assert engine.complete(chat[:1050] + testbed.tokens(100)).cached_tokens == 1024


@both_paths
@hybrid_layouts
def test_short_prefix_is_shared_from_its_third_user(
    testbed: EmulatedTestbed, layout: str, path: IoPath
) -> None:
    engine = testbed.engine(LAYOUTS[layout], path)
    system = testbed.tokens(69)
    for cached in (0, 0, 64):
        assert engine.complete(system + testbed.tokens(300)).cached_tokens == cached
        testbed.evict(engine)


@both_paths
def test_generated_blocks_are_stored(testbed: EmulatedTestbed, path: IoPath) -> None:
    engine = testbed.engine(DENSE, path)
    chat = testbed.tokens(32)
    chat += engine.complete(chat, 96).token_ids
    testbed.evict(engine)
    # The last generated token has no KV, so its block is incomplete.
    assert engine.complete(chat + testbed.tokens(5)).cached_tokens == 96


@both_paths
def test_load_continues_a_local_hit(testbed: EmulatedTestbed, path: IoPath) -> None:
    engine = testbed.engine(DENSE, path)
    prompt = testbed.tokens(325)
    engine.complete(prompt)
    testbed.evict(engine)
    engine.complete(prompt[:129])
    reads = testbed.counter("hits")
    assert engine.complete(prompt).cached_tokens == 320
    assert testbed.counter("hits") - reads == 6


def test_burst_of_restores_takes_turns_in_the_pool(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE, blocks=41, host_blocks=82, flags={"max_model_len": 1024})
    prompts = [testbed.tokens(325) for _ in range(24)]
    for prompt in prompts:
        engine.complete(prompt)
    testbed.evict(engine)
    reads = testbed.counter("hits")
    with testbed.card_fault("retrieve delay ms=20"):
        replies = engine.complete_all(prompts, 8)
    assert [reply.cached_tokens for reply in replies] == [320] * 24
    assert testbed.counter("hits") - reads == 240
    testbed.assert_clean(engine)


@pytest.mark.parametrize(
    ("layout", "ranks"), [("dense", 1), ("window", 1), ("mla", 2), ("recurrent", 2), ("deepseek_v4", 2)]
)
def test_replicas_share_blocks_across_paths(testbed: EmulatedTestbed, layout: str, ranks: int) -> None:
    pool, staged = (testbed.engine(LAYOUTS[layout], path, ranks=ranks) for path in IO_PATHS)
    for writer, reader in [(pool, staged), (staged, pool)]:
        prompt = testbed.tokens(517)
        writer.complete(prompt)
        assert reader.complete(prompt).computed_tokens == 5


def test_replicas_that_cannot_share_name_the_difference(testbed: EmulatedTestbed) -> None:
    engines = [testbed.engine(DENSE, ranks=2), testbed.engine(DENSE, "staged", ranks=2, host_blocks=24)]
    logs = [testbed.read_log(engine) for engine in engines]
    pool, staged = (set(re.findall("fingerprint parts: (.*)", log)[0].split()) for log in logs)
    assert {part.partition("=")[0] for part in pool ^ staged} == {"sharding"}
    assert "shares no blocks with replicas" in logs[1]


@both_paths
def test_events_announce_shared_storage(testbed: EmulatedTestbed, path: IoPath) -> None:
    engine = testbed.engine(DENSE, path, kv_events=True)
    prompt = testbed.tokens(100)
    engine.complete(prompt)
    events = [event for event in engine.take_events() if event.get("medium") == "STORAGE"]
    assert {event["locality"] for event in events} == {"REMOTE"}
    assert [token for event in events for token in event["token_ids"]] == prompt[:96]
