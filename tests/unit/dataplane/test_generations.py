"""The life of a pending clear in the dataplane, on the native namespace table."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from akv.v1.plan_pb2 import GenerationTable
from controlplane.model.generations import next_generation
from controlplane.model.namespace_names import Clear
from dataplane._native import NamespaceTable
from dataplane.generations import GenerationStore
from dataplane.saved_generations import GENERATIONS_FILE, WATERMARK_FILE

FIRST, SECOND, NONCE = "1" * 32, "2" * 32, "n" * 32


class Gateway:
    def __init__(self, state_dir: Path) -> None:
        self.table = NamespaceTable()
        self.store = GenerationStore(self.table, state_dir)

    async def read(self, revision: int, default: str = "", cluster: str = "one", **namespaces: str) -> None:
        table = GenerationTable(default_generation=default, namespaces=namespaces, revision=revision)
        await self.store.apply(cluster, table)

    @property
    def pending(self) -> dict[str, str]:
        return self.table.pending_clears()[1]


@pytest.fixture
async def gateway(tmp_path: Path) -> Gateway:
    gateway = Gateway(tmp_path)
    gateway.table.add_pending_clears({"a": NONCE})
    await gateway.read(10, a=FIRST)
    return gateway


async def test_a_clear_ends_when_its_private_generation_becomes_the_shared_one(gateway: Gateway) -> None:
    await gateway.read(11, a=next_generation(FIRST, NONCE))
    assert gateway.pending == {}


async def test_a_recorded_clear_stays_private_until_the_plan_includes_it(gateway: Gateway) -> None:
    await gateway.store.acknowledge({"a": NONCE}, 12)
    await gateway.read(11, a=SECOND)
    assert (gateway.pending, await gateway.store.unrecorded_clears(0)) == ({"a": NONCE}, {})
    await gateway.read(12, a="3" * 32)
    assert gateway.pending == {}


async def test_the_acknowledgement_of_an_earlier_clear_does_not_end_a_later_one(gateway: Gateway) -> None:
    await gateway.store.acknowledge({"a": "earlier"}, 11)
    await gateway.read(11, a=SECOND)
    assert await gateway.store.unrecorded_clears(0) == {"a": NONCE}


@pytest.mark.usefixtures("gateway")
async def test_a_restart_keeps_pending_clears_and_ignores_an_older_plan(tmp_path: Path) -> None:
    restarted = Gateway(tmp_path)
    await restarted.read(9, a=SECOND)
    assert restarted.pending == {"a": NONCE}
    await restarted.read(11, a=next_generation(FIRST, NONCE))
    assert Gateway(tmp_path).pending == {}


@pytest.mark.parametrize(
    ("cluster", "default", "cleared_again"), [("one", "", True), ("two", "", True), ("one", SECOND, False)]
)
async def test_a_namespace_that_loses_its_record_is_cleared_again_unless_it_was_pruned(
    tmp_path: Path, cluster: str, default: str, cleared_again: bool
) -> None:
    gateway = Gateway(tmp_path)
    await gateway.read(10, a=FIRST)
    await gateway.read(11, default, cluster)
    assert ("a" in gateway.pending) == cleared_again


async def test_a_recorded_clear_that_a_restore_has_lost_is_sent_again(gateway: Gateway) -> None:
    await gateway.store.acknowledge({"a": NONCE}, 11)
    await gateway.read(1_000_000, a=FIRST)
    assert await gateway.store.unrecorded_clears(0) == {"a": NONCE}


@pytest.mark.usefixtures("gateway")
@pytest.mark.parametrize("content", [b"", b'{"clears": {', bytes(8), b"\xff\xfe", b"{}", None])
async def test_lost_clears_keep_each_namespace_private_until_the_cluster_clears_it(
    tmp_path: Path, content: bytes | None
) -> None:
    used = {"", FIRST, next_generation(FIRST, NONCE)}
    for _ in range(2):
        (tmp_path / GENERATIONS_FILE).unlink()
        if content is not None:
            (tmp_path / GENERATIONS_FILE).write_bytes(content)
        restarted = Gateway(tmp_path)
        assert restarted.table.generation("a") not in used
        await restarted.read(10, a=FIRST)
        private = {name: restarted.table.generation(name) for name in "ab"}
        assert used.isdisjoint(private.values())
        used.update(private.values())

    restarted = Gateway(tmp_path)
    await restarted.read(11, a=SECOND)
    assert {name: restarted.table.generation(name) for name in "ab"} == private | {"a": SECOND}


@pytest.mark.usefixtures("gateway")
async def test_a_flipped_bit_revives_nothing(tmp_path: Path) -> None:
    file = tmp_path / GENERATIONS_FILE
    file.write_bytes(file.read_bytes().replace(b'"a":', b'"c":'))
    restarted = Gateway(tmp_path)
    await restarted.read(11, a=FIRST)
    assert restarted.table.generation("a") not in {"", FIRST}


async def test_damage_costs_nothing_once_the_cluster_has_every_clear(
    gateway: Gateway, tmp_path: Path
) -> None:
    recorded = next_generation(FIRST, NONCE)
    await gateway.read(11, a=recorded)
    (tmp_path / GENERATIONS_FILE).write_bytes(b"")
    restarted = Gateway(tmp_path)
    await restarted.read(11, a=recorded)
    assert [restarted.table.generation(name) for name in "ab"] == [recorded, ""]


async def test_the_watermark_outlasts_the_clears_that_a_cluster_has_recorded(
    gateway: Gateway, tmp_path: Path
) -> None:
    """Otherwise, a server that leaves the cluster again would empty its cards."""
    before = int((tmp_path / WATERMARK_FILE).read_text())
    await gateway.read(11, a=next_generation(FIRST, NONCE))
    assert gateway.pending == {}
    assert int((tmp_path / WATERMARK_FILE).read_text()) >= before


def new_peer(directory: Path) -> Gateway:
    directory.mkdir()
    return Gateway(directory)


async def exchange_clears(one: Gateway, other: Gateway) -> None:
    for source, target in ((one, other), (other, one)):
        await target.store.merge(dict((await source.store.merge({})).clears))
    assert (await one.store.merge({})).clears == (await other.store.merge({})).clears


async def test_peers_agree_on_the_latest_clear_and_keep_it_alone(tmp_path: Path) -> None:
    one = new_peer(tmp_path / "one")
    other = new_peer(tmp_path / "other")
    await one.store.merge({"a": Clear(2.0, FIRST), "b": Clear(1.0, NONCE)})
    await other.store.merge({"a": Clear(1.0, SECOND)})
    await exchange_clears(one, other)
    assert one.pending == Gateway(tmp_path / "other").pending == {"a": FIRST, "b": NONCE}
    assert other.table.generation("never cleared") == ""


async def test_a_peer_with_a_fast_clock_cannot_undo_a_clear_that_is_not_saved_yet(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    gateway.table.add_pending_clears({"a": FIRST})
    offered = Clear(time.time() + 1e6, SECOND)
    for _ in range(2):
        table = await gateway.store.merge({"a": offered, "b": offered})
        assert table.clears["a"] > offered
        assert table.own == {"a"}
        assert gateway.pending == {"a": FIRST, "b": SECOND}


async def test_lost_clears_change_no_generation_of_a_peer(tmp_path: Path) -> None:
    await new_peer(tmp_path / "one").store.merge({"a": Clear(1.0, NONCE)})
    (tmp_path / "one" / GENERATIONS_FILE).write_text("damaged")
    damaged = Gateway(tmp_path / "one")
    other = new_peer(tmp_path / "other")
    await exchange_clears(damaged, other)
    assert (await damaged.store.merge({})).lost
    assert damaged.table.generation("a") != other.table.generation("a") == ""
