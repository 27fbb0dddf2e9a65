"""Under a maximum age, a conversation that is in use is computed again once per period."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import closing

import pytest
from akv_client import Status
from akv_client.connector_options import ConnectorOptions
from akv_client.identity.keys import part_key
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.parts import Part

from akv.cli.local import LocalCluster
from tests.support.blocks import MIB, count_hits, random_keys, store_blocks
from tests.support.engine_testbed import MEMORY_TIER, NO_MEMORY_TIER
from tests.support.renewal import assert_one_recompute_per_period, run_aging_cluster

pytestmark = pytest.mark.usefixtures("steady_memory")

TIERS = pytest.mark.parametrize("tier", [MEMORY_TIER, NO_MEMORY_TIER], ids=["memory", "no_memory"])
VALUE = os.urandom(5000)
TIMEOUT = 60
HOUR = 3600


@TIERS
@pytest.mark.parametrize("blocks_per_put", [1, 1000])
def test_client_recomputes_once_per_period(tier: dict[str, int], blocks_per_put: int) -> None:
    keys: list[bytes] = []

    def take_turn() -> bool:
        earlier = len(keys)
        keys.extend(random_keys(2))
        hit = client.match_prefix(keys)
        found = client.get(keys[:hit], [bytearray(len(VALUE)) for _ in range(hit)])
        hit = [*(result.status for result in found), Status.MISS].index(Status.MISS)
        for start in range(hit, len(keys), blocks_per_put):
            batch = keys[start : start + blocks_per_put]
            assert set(client.put(batch, [VALUE] * len(batch), keys[:start])) == {Status.OK}
        return hit < earlier

    with run_aging_cluster(**tier) as cluster, cluster.gateway.connect(timeout=TIMEOUT) as client:
        assert_one_recompute_per_period(take_turn)


@TIERS
@pytest.mark.parametrize("cards", [1, 3])
def test_connector_recomputes_once_per_period(tier: dict[str, int], cards: int) -> None:
    hashes: list[bytes] = []

    def take_turn() -> bool:
        earlier = len(hashes)
        hashes.extend(random_keys(2))
        hit = store.run(store.match_prefix([part_key(each, b"kv") for each in hashes], math.inf)).value
        for start in range(hit, len(hashes), 3):
            end = min(start + 3, len(hashes))
            part = Part(dict.fromkeys(range(start, end), memoryview(VALUE)))
            store.run(store.store_parts(hashes[:end], {b"kv": part}))
        return hit < earlier

    with run_aging_cluster(cards, **tier) as cluster:
        options = ConnectorOptions(str(cluster.gateway.socket), lookup_timeout=TIMEOUT, io_timeout=TIMEOUT)
        with closing(BlockStore(options, 4 * MIB)) as store:
            cluster.wait_until(lambda: store.available, "the connection")
            assert_one_recompute_per_period(take_turn)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """A cluster in which nothing expires during a test."""
    with run_aging_cluster(max_age=HOUR) as started:
        yield started


def count_duplicates(cluster: LocalCluster) -> int:
    return cluster.gateway.status().counters["puts_duplicate"]


@pytest.mark.parametrize("size", [5000, 2 * MIB], ids=["whole", "large"])
@pytest.mark.parametrize("kept", [0, 2, 4])
def test_only_values_from_a_missing_block_on_are_written_again(
    cluster: LocalCluster, kept: int, size: int
) -> None:
    with cluster.gateway.connect(timeout=TIMEOUT) as client:
        blocks = store_blocks(client, 4, size)
        assert all(client.delete(list(blocks)[kept : kept + 1]))
        before = count_duplicates(cluster)
        assert client.put(list(blocks), list(blocks.values())) == [Status.OK] * 4
        assert count_duplicates(cluster) - before == kept
        assert count_hits(client, blocks) == 4


def test_renewal_spans_the_frames_of_a_long_call(cluster: LocalCluster) -> None:
    keys = random_keys(10_000)
    values = [b"value"] * len(keys)
    with cluster.gateway.connect(timeout=TIMEOUT) as client:
        assert set(client.put(keys, values)) == {Status.OK}
        before = count_duplicates(cluster)
        assert client.delete(keys[:1]) == [True]
        assert set(client.put(keys, values)) == {Status.OK}
        assert count_duplicates(cluster) == before


def test_duplicate_gets_no_younger_copy_in_the_memory_tier(cluster: LocalCluster) -> None:
    with cluster.gateway.connect(timeout=TIMEOUT) as writer:
        blocks = store_blocks(writer, 2)
    with cluster.gateway.connect(timeout=TIMEOUT, immutable_values=True) as client:
        cluster.wait_until(lambda: cluster.gateway.status().counters["memory_tier_ready_bytes"], "a page")
        assert client.put(list(blocks), list(blocks.values())) == [Status.OK] * 2
        lookup = client.submit_exists(list(blocks))
        assert lookup.result() == [True] * 2
        assert not any(lookup.memory_keys)


def test_without_a_limit_nothing_is_written_again() -> None:
    with LocalCluster() as cluster, cluster.gateway.connect(timeout=TIMEOUT, immutable_values=True) as client:
        blocks = store_blocks(client, 4)
        assert client.delete(list(blocks)[:1]) == [True]
        assert client.put(list(blocks), list(blocks.values())) == [Status.OK] * 4
        assert count_duplicates(cluster) == 3
        assert not client.has_max_age
