"""The division of a replicated slice's writes and reads among the ranks."""

from dataclasses import dataclass

from akv_client.vllm.chunks.geometry import Slice
from akv_client.vllm.chunks.sharing import Readers, choose_readers, choose_writers

LATENTS = Slice(group=0)


@dataclass
class Worker:
    rank: int
    node: str
    block_bytes: dict[Slice, int]
    can_broadcast: bool = True


def draft(rank: int) -> Slice:
    return Slice(group=0, shards=4, shard=rank)


def workers_on(nodes: str) -> list[Worker]:
    """Return the ranks of an MLA model with a sharded draft layer, given one letter for each rank's node."""
    return [Worker(rank, node, {LATENTS: 100, draft(rank): 7}) for rank, node in enumerate(nodes)]


def test_each_node_writes_a_replicated_slice_once() -> None:
    writers = choose_writers(workers_on("aabb"))
    assert writers == {0: {LATENTS, draft(0)}, 1: {draft(1)}, 2: {LATENTS, draft(2)}, 3: {draft(3)}}


def test_ranks_on_one_node_read_a_replicated_slice_once() -> None:
    assert choose_readers(workers_on("aaaa"), 4) == Readers(4, True, per_load=4, block_bytes={0: 100 + 4 * 7})


def test_ranks_on_two_nodes_each_read_all_of_their_slices() -> None:
    assert choose_readers(workers_on("aabb"), 4) == Readers(4, False, per_load=1, block_bytes={0: 100 + 7})


def test_stage_without_broadcasts_does_not_prevent_those_of_another_stage() -> None:
    states = [Worker(4 + rank, node, {Slice(1, stage=1): 9}, False) for rank, node in enumerate("bbcc")]
    assert not choose_readers(states, 4).divide_loads
    readers = choose_readers(workers_on("aaaa") + states, 4)
    assert readers == Readers(8, True, per_load=4, block_bytes={0: 100 + 4 * 7, 1: 4 * 9})
