"""A tenant inherits its namespace's secret, encryption and write limit."""

from collections.abc import Iterator

import pytest
from akv_client import Status

from tests.support.blocks import MIB, count_hits, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.softcard import Card

SECRET = bytes(range(32))


@pytest.fixture(scope="module")
def card(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Card]:
    with Card(tmp_path_factory.mktemp("card"), "127.0.0.1") as started:
        yield started


@pytest.fixture(scope="module")
def dataplane(card: Card, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    directory = tmp_path_factory.mktemp("gateway")
    secrets = directory / "secrets.yaml"
    secrets.touch(0o600)
    secrets.write_text("".join(f'{name}: "{SECRET.hex()}"\n' for name in ("vault", "limited", "counted")))
    policies = {"vault": {"encrypt": True}, "limited": {"max_write_rate": 1024}}
    with Dataplane(directory, namespace_secrets=str(secrets), namespaces=policies) as started:
        started.apply([TestCard.of(card)])
        yield started


def test_values_of_a_tenant_are_encrypted(dataplane: Dataplane, card: Card) -> None:
    plaintext = b"confidential" * 10
    with dataplane.client("vault", secret=SECRET) as client, card.host() as host:
        queue = host.queue()
        earlier = set(queue.list_keys())
        view = client.for_tenant("acme")
        assert view.put(["key"], [plaintext]) == [Status.OK]
        assert count_hits(view, {b"key": plaintext}) == 1
        [key] = set(queue.list_keys()) - earlier
        assert b"confidential" not in queue.retrieve(key, 4096).data


def test_tenants_draw_on_one_write_limit(dataplane: Dataplane) -> None:
    with dataplane.client("limited", secret=SECRET) as client:
        store_blocks(client.for_tenant("first"), 1, MIB)
        for other in (client.for_tenant("second"), client):
            assert other.put(["key"], [b"value"]) == [Status.NOT_STORED]


def test_isolated_namespace_sees_the_figures_of_its_own_tenants(dataplane: Dataplane) -> None:
    with dataplane.client("counted", secret=SECRET) as client:
        store_blocks(client, 1)
        store_blocks(client.for_tenant("acme"), 2)
        assert client.stats()["stored"] == 3
        assert client.for_tenant("acme").stats()["stored"] == 2
