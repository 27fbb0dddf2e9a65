"""A request finds and loads only the bytes that its engine would compute, and stops at a failure."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from akv_client.chunks.geometry import Chunk, Geometry, Group
from akv_client.transfer.block_store import BlockStore

from tests.support.dataplane import Dataplane, TestCard
from tests.support.offload import BLOCK, FULL, HYBRID, WINDOW, Request, connect_store, find_hits


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    with Dataplane(tmp_path_factory.mktemp("dataplane")) as process:
        process.apply([TestCard("M0")])
        yield process


@pytest.fixture
def store(dataplane: Dataplane) -> Iterator[BlockStore]:
    with connect_store(dataplane) as store:
        yield store


@pytest.fixture
def stored(store: BlockStore) -> Request:
    request = Request()
    assert request.save(store) == len(request.chunks)
    return request


def hits_of(request: Request, store: BlockStore) -> list[Chunk]:
    return find_hits(request.prompt(store), request.chunks)


def test_models_share_no_chunk_of_the_same_prompt(store: BlockStore, stored: Request) -> None:
    other = replace(stored, fingerprint=os.urandom(32))
    assert hits_of(other, store) == []
    assert other.restore(store) == 0

    other.save(store)
    for request in (stored, other):
        assert hits_of(request, store) == request.chunks
        assert request.restore(store) == len(request.chunks)


@pytest.mark.parametrize(("text", "shared"), [("xbcd", 0), ("axcd", 1), ("abcx", 3), ("abcde", 4)])
def test_prompts_share_only_their_common_prefix(
    store: BlockStore, stored: Request, text: str, shared: int
) -> None:
    branch = replace(stored, text=text)
    assert hits_of(branch, store) == branch.chunks[:shared]
    assert branch.restore(store) == shared


def test_each_rank_and_group_gets_its_own_bytes(store: BlockStore) -> None:
    # Two digits, so that rank 1 of group 11 could be mistaken for rank 11 of group 1.
    request = Request("a", Geometry(dict.fromkeys(range(12), Group(BLOCK)), BLOCK), ranks=12)
    request.save(store)
    assert request.restore(store) == len(request.chunks)


def test_namespaces_share_no_chunk(dataplane: Dataplane, stored: Request) -> None:
    with connect_store(dataplane, namespace="other") as other:
        assert stored.restore(other) == 0


def test_cleared_chunks_are_gone(store: BlockStore, stored: Request) -> None:
    store.clear()
    assert stored.restore(store) == 0


@pytest.mark.parametrize("rank", [0, 1])
def test_prefix_ends_at_a_chunk_that_lacks_one_rank(store: BlockStore, stored: Request, rank: int) -> None:
    stored.evict(store, stored.chunks[2], rank)
    assert hits_of(stored, store) == stored.chunks[:2]
    assert stored.restore(store) == 2


@pytest.mark.parametrize("rank", [0, 1])
def test_window_that_lacks_one_rank_is_a_miss(store: BlockStore, rank: int) -> None:
    request = Request("ab", HYBRID)
    request.save(store)
    request.evict(store, Chunk(WINDOW, 2 * BLOCK), rank)
    assert hits_of(request, store) == [Chunk(FULL, BLOCK), Chunk(WINDOW, BLOCK), Chunk(FULL, 2 * BLOCK)]


def test_store_after_a_failed_load_fills_the_gap(store: BlockStore, stored: Request) -> None:
    stored.evict(store, stored.chunks[1], rank=0)
    assert stored.restore(store) == 1
    stored.save(store)
    assert stored.restore(store) == len(stored.chunks)


def test_store_without_a_gateway_reports_no_chunk(store: BlockStore) -> None:
    store.close()
    assert Request().save(store) == 0


def test_chunks_of_a_card_that_failed_a_load_are_stored_again(store: BlockStore, stored: Request) -> None:
    prompt = stored.prompt(store)
    assert find_hits(prompt, stored.chunks) == stored.chunks
    assert all(map(prompt.is_stored, stored.chunks))
    prompt.distrust_card()
    assert not any(map(prompt.is_stored, stored.chunks))


def test_lookup_that_raises_is_a_miss(store: BlockStore) -> None:
    prompt = Request("ab", HYBRID).prompt(store)
    without_hash = Chunk(WINDOW, 3 * BLOCK)
    assert find_hits(prompt, [without_hash]) == []
    assert not prompt.needs_lookup


def test_lookup_that_loses_its_gateway_is_a_miss(store: BlockStore) -> None:
    request = Request("ab", HYBRID)
    prompt = request.prompt(store)
    for chunk in request.chunks:
        prompt.query(chunk)
    store.close()
    assert find_hits(prompt, request.chunks) == []


def test_secret_file_opens_its_namespace(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text(os.urandom(32).hex())
    secrets = tmp_path / "secrets.yaml"
    secrets.write_text(f'team: "{secret.read_text()}"\n')
    secrets.chmod(0o600)
    with (
        Dataplane(tmp_path, namespace_secrets=str(secrets)) as dataplane,
        connect_store(dataplane, namespace="team", secret_file=str(secret)) as store,
    ):
        assert store.available
