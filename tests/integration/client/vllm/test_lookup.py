"""A lookup finds only chunks that the engine would compute, and ends where the engine can resume."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from akv_client.transfer.block_store import BlockStore
from akv_client.vllm.chunks.geometry import Span
from akv_client.vllm.chunks.lookup import Found, Prompt, look_up_again

from tests.support.dataplane import Dataplane, TestCard
from tests.support.offload import (
    BLOCK,
    CHUNK,
    FULL,
    HYBRID,
    RANKS,
    WINDOW,
    Request,
    Worker,
    connect_store,
    sharded_geometry,
)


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
    request.save(store)
    return request


def test_models_share_no_chunk_of_the_same_prompt(store: BlockStore, stored: Request) -> None:
    other = replace(stored, fingerprint=os.urandom(32))
    assert other.look_up(store).hit == 0
    other.save(store)
    for request in (stored, other):
        assert request.look_up(store).hit == request.tokens
        assert Worker(store).restores(request)


@pytest.mark.parametrize(("text", "shared"), [("xbcd", 0), ("axcd", 1), ("abcx", 3), ("abcde", 4)])
def test_prompts_share_only_their_common_prefix(
    store: BlockStore, stored: Request, text: str, shared: int
) -> None:
    found = replace(stored, text=text).look_up(store)
    assert found.hit == found.prefix == shared * CHUNK
    assert bool(found.card) == bool(shared)


def test_hit_ends_at_the_last_chunk_within_the_limit(store: BlockStore, stored: Request) -> None:
    found = stored.look_up(store, limit=stored.tokens - 1)
    assert (found.prefix, found.hit) == (4 * CHUNK, 3 * CHUNK)


def test_namespaces_share_no_chunk(dataplane: Dataplane, stored: Request) -> None:
    with connect_store(dataplane, namespace="other") as other:
        assert stored.look_up(other) == Found()


def test_cleared_chunks_are_gone(store: BlockStore, stored: Request) -> None:
    assert store.client.clear_namespace()
    assert stored.look_up(store) == Found()


@pytest.mark.parametrize("rank", RANKS)
def test_prefix_ends_at_a_chunk_that_lacks_one_rank(store: BlockStore, stored: Request, rank: int) -> None:
    stored.evict(store, Span(FULL, 2 * CHUNK, 3 * CHUNK), rank)
    assert stored.look_up(store).hit == 2 * CHUNK


@pytest.mark.parametrize("group", [FULL, WINDOW])
def test_prefix_ends_at_a_chunk_that_one_of_two_full_groups_lacks(store: BlockStore, group: int) -> None:
    groups = dict.fromkeys((FULL, WINDOW), HYBRID.groups[FULL])
    request = Request(geometry=replace(HYBRID, groups=groups))
    request.save(store)
    request.evict(store, Span(group, 2 * CHUNK, 3 * CHUNK), rank=1)
    assert request.look_up(store).hit == 2 * CHUNK


@pytest.mark.parametrize("distance", [0, 1, 7, 8, 39, 40])  # The search widens after 8 and 40 chunks.
def test_hybrid_model_resumes_at_its_last_whole_checkpoint(store: BlockStore, distance: int) -> None:
    first = Request("ab", HYBRID)
    second = replace(first, text="abcd")
    longest = replace(first, text="abcd" + "e" * distance)
    for request in (first, second, longest):
        request.save(store)
    if distance:
        longest.evict(store, Span(WINDOW, longest.tokens - CHUNK, longest.tokens), rank=1)
    found = longest.look_up(store)
    assert (found.prefix, found.hit) == (longest.tokens, second.tokens)
    assert longest.look_up(store, limit=second.tokens - 1).hit == first.tokens


@pytest.mark.parametrize("rank", RANKS)
def test_window_that_lacks_its_first_block_on_one_rank_is_a_miss(store: BlockStore, rank: int) -> None:
    request = Request(geometry=HYBRID)
    request.save(store)
    request.evict(store, Span(WINDOW, 5 * BLOCK, 3 * CHUNK), rank)
    found = request.look_up(store)
    assert (found.prefix, found.hit) == (request.tokens, 0)


def test_model_with_only_windows_finds_its_checkpoint_and_its_card(store: BlockStore) -> None:
    request = Request(geometry=sharded_geometry({WINDOW: HYBRID.groups[WINDOW]}))
    request.save(store)
    found = replace(request, text="abcdef").look_up(store)
    assert found.hit == request.tokens
    assert found.card


def test_lookup_without_a_gateway_is_a_miss(store: BlockStore) -> None:
    request = Request(geometry=HYBRID)
    request.save(store)
    store.close()
    assert request.look_up(store) == Found()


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


def test_second_lookup_finds_new_chunks_and_new_checkpoints(store: BlockStore) -> None:
    absent, grown, resumable = requests = [Request(geometry=HYBRID) for _ in range(3)]
    replace(grown, text="a").save(store)
    replace(resumable, text="abcdefghijkl").save(store)
    prompts = [Prompt(request.hashes, request.tokens, request.look_up(store)) for request in requests]
    assert [prompt.found.hit for prompt in prompts] == [0, CHUNK, 0]
    for request in (grown, resumable):
        replace(request, text="abc").save(store)
    results = store.run(look_up_again(store, absent.geometry, prompts))
    assert [found.hit for found in results] == [0, 3 * CHUNK, 3 * CHUNK]
    assert results == [request.look_up(store) for request in requests]
