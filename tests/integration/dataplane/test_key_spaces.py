"""Plans, namespaces and secrets decide which blocks a client can see."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client import AuthenticationError, Status

from tests.support.blocks import MISS, assert_round_trip, count_hits, store_blocks, store_on_each_card
from tests.support.dataplane import Dataplane, TestCard
from tests.support.softcard import Card

CARDS = [TestCard("M0"), TestCard("M1"), TestCard("M2")]


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    with Dataplane(tmp_path_factory.mktemp("dataplane")) as process:
        process.apply(CARDS)
        yield process


def test_unroutable_card_hides_only_its_own_blocks(dataplane: Dataplane) -> None:
    with dataplane.client() as client:
        blocks = store_on_each_card(dataplane, client, 5)
        dataplane.apply([TestCard("M0", routable=False), *CARDS[1:]])
        assert [sum(client.exists(list(blocks[card.serial]))) for card in CARDS] == [0, 5, 5]
        dataplane.apply(CARDS)
        assert [count_hits(client, blocks[card.serial]) for card in CARDS] == [5, 5, 5]


def test_changing_num_dbs_hides_stored_blocks(dataplane: Dataplane) -> None:
    with dataplane.client() as client:
        block = store_blocks(client, 1)
        dataplane.apply(CARDS, num_dbs=64)
        assert count_hits(client, block) == 0
        dataplane.apply(CARDS)
        assert count_hits(client, block) == 1


def test_namespaces_are_separate(dataplane: Dataplane) -> None:
    with dataplane.client("first") as first, dataplane.client("second") as second:
        block = store_blocks(first, 1)
        assert second.exists(list(block)) == [False]
        assert second.put(list(block), [b"other"]) == [Status.OK]
        assert count_hits(first, block) == 1


def test_value_of_another_namespace_is_a_miss_although_its_key_and_checksums_match(tmp_path: Path) -> None:
    with (
        Card(tmp_path / "card", "127.0.0.1") as card,
        Dataplane(tmp_path) as dataplane,
        card.host() as host,
    ):
        dataplane.apply([TestCard.of(card)])
        queue = host.queue()
        with dataplane.client("first") as first, dataplane.client("second") as second:
            assert first.put(["key"], [b"first"]) == [Status.OK]
            [source] = queue.list_keys(buffer=4096)
            assert second.put(["key"], [b"other"]) == [Status.OK]
            [target] = set(queue.list_keys(buffer=4096)) - {source}
            queue.store(target, queue.retrieve(source, 4096).data)
            assert second.get(["key"], [bytearray(5)]) == [MISS]
        assert dataplane.counter("miss_envelope_namespace") == 1


def test_calls_miss_without_a_plan(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane, dataplane.client() as client:
        assert client.put(["a", "b"], [b"a", b"b"]) == [Status.NOT_STORED] * 2
        assert client.get(["a"], [bytearray(8)]) == [MISS]
        assert client.exists(["a"]) == client.delete(["a"]) == [False]
        assert client.match_prefix(["a"]) == 0
        counters = dataplane.status().counters
        assert counters["miss_no_card"] == counters["misses"] == 1
        assert counters["lost_no_card"] == counters["lost_puts"] == 2


def test_secret_opens_only_its_namespace(tmp_path: Path) -> None:
    """Threat model: a tenant cannot open another namespace, or read its counters."""
    secret, file = os.urandom(32), tmp_path / "secrets.yaml"
    file.write_text(f'team: "{secret.hex()}"\nother: "{os.urandom(32).hex()}"\n')
    file.chmod(0o600)
    with Dataplane(tmp_path, namespace_secrets=str(file)) as dataplane:
        dataplane.apply(CARDS)
        with dataplane.client("team", secret=secret) as client:
            assert_round_trip(client)
        for namespace, offered in (("other", secret), ("team", None), ("unknown", secret)):
            with pytest.raises(AuthenticationError):
                dataplane.client(namespace, secret=offered)
