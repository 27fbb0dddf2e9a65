"""Tenants of one engine, and requests that opt out of the cache."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any
from uuid import uuid4

import pytest
from akv_client.connector_options import DEFAULT_CHUNK_TOKENS as CHUNK

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import DENSE, LAYOUTS
from controlplane.model.misses import MISS_REASONS
from controlplane.model.token_sources import RESTORED_SOURCES, TOKEN_SOURCES
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.engine_tenants import SECRET, assert_no_secret, counter_by_tenant, expect_by_tenant
from tests.support.engine_testbed import WITH_AND_WITHOUT_MEMORY

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

STORED = 2 * CHUNK
NAMES = ("acme", "globex", "unlisted")


@pytest.fixture
def namespace(testbed: EmulatedTestbed) -> str:
    name = uuid4().hex
    testbed.options |= {"namespace": name}
    return name


def hits(testbed: EmulatedTestbed, engine: Engine, prompt: list[int]) -> set[str]:
    """Send a prompt with a salt of each of `NAMES`, and return the names for which it was restored."""
    names = {engine.submit(prompt, cache_salt=f"{name}:{SECRET}"): name for name in NAMES}
    testbed.evict(engine)
    return {names[reply.request_id] for reply in engine.take_replies() if reply.external_tokens == STORED}


def clear(testbed: EmulatedTestbed, namespace: str, tenant: str) -> None:
    with testbed.cluster.gateway.connect(namespace=namespace) as client:
        assert client.for_tenant(tenant).clear_namespace()


@WITH_AND_WITHOUT_MEMORY
@pytest.mark.parametrize(("layout", "ranks"), [("dense", 2), ("window", 1), ("recurrent", 1)])
def test_cleared_tenant_misses_and_is_stored_again(
    testbed: EmulatedTestbed, namespace: str, layout: str, ranks: int
) -> None:
    engine = testbed.engine(LAYOUTS[layout], ranks=ranks, options={"tenants": "acme,globex"})
    prompt = testbed.tokens(STORED + 1)
    assert not hits(testbed, engine, prompt)
    assert hits(testbed, engine, prompt) == {*NAMES}
    clear(testbed, namespace, "acme")
    assert hits(testbed, engine, prompt) == {"globex", "unlisted"}
    testbed.restart(testbed.cluster.gateway)  # Only the cards have the blocks now.
    assert hits(testbed, engine, prompt) == {*NAMES}
    testbed.assert_clean(engine)


def test_figures_go_to_the_tenant(testbed: EmulatedTestbed, namespace: str) -> None:
    engine = testbed.engine(DENSE, options={"tenants": ["acme", "globex"]}, gpu=Gpu(tokens_per_second=10_000))
    prompt = testbed.tokens(STORED + 1)
    for _ in range(2):
        hits(testbed, engine, prompt)
    cluster = testbed.cluster

    def expect_of_each(names: list[str], count: int) -> None:
        expect_by_tenant(cluster, names, Counter(dict.fromkeys(("acme", "globex", ""), count)), namespace)

    expect_of_each([f"tokens_{source}" for source in TOKEN_SOURCES], 2 * len(prompt))
    expect_of_each([f"tokens_{source}" for source in RESTORED_SOURCES], STORED)
    with cluster.gateway.connect(namespace=namespace) as client:
        counters = client.for_tenant("acme").stats()
    assert counters["restored_tokens"] == STORED
    assert sum(counters[f"miss_{reason}"] for reason in MISS_REASONS) == STORED // CHUNK
    testbed.step_until(
        engine,
        lambda: len(counter_by_tenant(cluster, "prefill_saved_ms", namespace=namespace)) == len(NAMES),
        "the saved prefill",
    )
    assert_no_secret(cluster, testbed.read_log(engine))


@WITH_AND_WITHOUT_MEMORY
def test_listing_a_tenant_moves_only_its_later_requests(testbed: EmulatedTestbed, namespace: str) -> None:
    path = testbed.directory / "tenants"
    path.write_text("globex\n")
    plain = testbed.engine(DENSE)
    engine = testbed.engine(DENSE, options={"tenants": str(path)})
    prompt = testbed.tokens(STORED + 1)
    assert not hits(testbed, engine, prompt)
    assert hits(testbed, plain, prompt) == {"acme", "unlisted"}

    path.write_text("acme\nglobex\n")
    testbed.cluster.wait_until(lambda: "tenants listed: 2" in testbed.read_log(engine), "the new list")
    assert hits(testbed, engine, prompt) == {"globex", "unlisted"}
    testbed.restart(testbed.cluster.gateway)
    assert hits(testbed, engine, prompt) == {*NAMES}
    clear(testbed, namespace, "acme")
    assert hits(testbed, plain, prompt) == {*NAMES}
    testbed.assert_clean(engine)


def test_queued_requests_of_all_tenants_are_looked_up_again(testbed: EmulatedTestbed, namespace: str) -> None:
    testbed.options |= {"tenants": "acme,globex"}
    other = testbed.engine(DENSE)
    engine = testbed.engine(DENSE, flags={"max_num_seqs": 1}, gpu=Gpu(min_step_seconds=0.02))
    prompt = testbed.tokens(STORED + 1)
    blocker = engine.submit([0], 4000)
    for name in NAMES:
        engine.submit(prompt, cache_salt=f"{name}:{SECRET}")
    lookups = len(NAMES) * STORED // CHUNK
    testbed.step_until(engine, lambda: engine.stats().metrics["akv_lookup_blocks"] >= lookups, "the lookups")
    hits(testbed, other, prompt)
    engine.step(10)
    engine.abort(blocker)
    engine.take_replies()
    engine.wait_idle()
    assert [reply.cached_tokens for reply in engine.take_replies()] == [STORED] * len(NAMES)


def forms_of_zero(name: str) -> list[dict[str, Any]]:
    """Return the `extra_args` in which a limit is 0 or invalid."""
    values = [0, "0", "256", 0.0, 256.0, False, True, -1, [], [256], {}, ""]
    forms: list[dict[str, Any]] = [{"kv_transfer_params": {name: value}} for value in values]
    return [*forms, {"kv_transfer_params": f'{{"{name}": 0}}'}, {name: 0}, {name: "0"}]


def test_invalid_limit_stores_and_loads_nothing(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE)
    prompt = testbed.tokens(STORED + 1)

    def restored(extra_args: dict[str, Any] | None = None) -> int:
        tokens = engine.complete(prompt, extra_args=extra_args).external_tokens
        testbed.evict(engine)
        return tokens

    unreadable = [
        {"kv_transfer_params": value} for value in ("max_offload_tokens=0", 0, ["x"], "[" * 100_000)
    ]
    for extra_args in (*forms_of_zero("max_offload_tokens"), *unreadable):
        assert restored(extra_args) == 0
    assert restored({"kv_transfer_params": f'{{"max_offload_tokens": {CHUNK}}}'}) == 0
    assert restored({"kv_transfer_params": {"max_offload_tokens": None, "max_load_tokens": None}}) == CHUNK
    for extra_args in forms_of_zero("max_load_tokens"):
        assert restored(extra_args) == 0
    assert restored() == STORED
    testbed.assert_clean(engine)
