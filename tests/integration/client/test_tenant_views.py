"""`Client.for_tenant` against a real gateway."""

import gc
import os
import struct
from pathlib import Path

import pytest
from akv_client import Client, IncompatibleReleaseError, RequestRefusedError, Status, connect
from akv_client._protocol import wire
from akv_client.tenant_names import MAX_TENANTS

from controlplane.model.namespace_names import full_name, namespace_id
from tests.support.blocks import MIB, assert_round_trip, count_hits, random_keys, region_buffers, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_proxy import GatewayProxy, patch_frame
from tests.support.procs import DEFAULT_TIMEOUT, wait_until

# In the namespace `default`, these tenants have the same id.
COLLIDING = ("t4869", "t35429")


def _as_version_4(welcome: bytes) -> bytes:
    return patch_frame(welcome, struct.pack("<H", 4) + welcome[wire.HEADER.size + 2 :])


@pytest.mark.parametrize("names", [("acme", "globex"), COLLIDING])
def test_tenants_share_no_block_and_no_clear(client: Client, names: tuple[str, str]) -> None:
    assert len({namespace_id(full_name("default", name)) for name in COLLIDING}) == 1
    views = [client, *map(client.for_tenant, names)]
    blocks = [{b"same key": os.urandom(100)} for _ in views]

    def hits() -> list[int]:
        return [count_hits(view, block) for view, block in zip(views, blocks, strict=True)]

    for view, block in zip(views, blocks, strict=True):
        assert view.exists(list(block)) == [False]
        assert view.put(list(block), list(block.values())) == [Status.OK]
    assert hits() == [1, 1, 1]
    assert views[1].clear_namespace()
    assert hits() == [1, 0, 1]
    assert_round_trip(views[1])
    assert client.clear_namespace()
    assert hits() == [0, 0, 0]


@pytest.mark.parametrize("tcp", [False, True])
def test_every_keyed_call_applies_to_the_tenant(dataplane: Dataplane, tcp: bool) -> None:
    with dataplane.client(tcp=tcp) as client:
        view = client.for_tenant("calls")
        keys, hashes = random_keys(3), random_keys(2)
        values = [os.urandom(MIB) for _ in keys]
        buffers = region_buffers(client, 3, MIB)
        assert view.anchor(hashes[:1])
        assert view.submit_anchor(hashes, extend=True).result()
        assert view.submit_put(keys, values, anchor=hashes[1]).result() == [Status.OK] * 3
        assert view.exists(keys, anchor=hashes[1]) == [True] * 3
        view.get(keys, buffers)
        assert buffers == values
        assert not any(client.exists(keys + hashes))
        client.delete(keys)
        assert view.delete(keys[2:]) == [True]
        assert view.match_prefix(keys) == view.submit_match_prefix(keys).result() == 2


def test_figures_count_for_the_tenant_alone(dataplane: Dataplane) -> None:
    with dataplane.client("figures") as client:
        view = client.for_tenant("acme")
        count_hits(view, store_blocks(view, 3))
        store_blocks(client, 1)
        view.match_prefix(random_keys(5000))  # The client reports the keys beyond the first frame.
        view.count_restored_tokens(7)
        client.count_restored_tokens(2)
        expected = {"stored": 3, "hits": 3, "miss_lookup_absent": 5000, "restored_tokens": 7}
        wait_until(lambda: expected.items() <= view.stats().items(), "the tenant's figures")
        assert client.for_tenant("unused").stats()["stored"] == 0


def test_view_shares_the_connection_and_keeps_it_open(dataplane: Dataplane) -> None:
    client = dataplane.client()
    with client.for_tenant("first") as view:
        request = view.submit_exists(["key"])
        request.result()
    assert [completion.request for completion in client.poll()] == [request]
    sibling = view.for_tenant("second")
    assert (client.tenant, view.tenant, sibling.tenant) == (None, "first", "second")
    del client, view
    gc.collect()
    assert_round_trip(sibling)


@pytest.mark.parametrize("name", ["", "acme:secret", "a\x1fb", "ü", "x" * 65])
def test_invalid_name_is_refused(client: Client, name: str) -> None:
    with pytest.raises(ValueError, match="1 to 64"):
        client.for_tenant(name)


def test_namespace_cannot_pose_as_a_tenant(dataplane: Dataplane) -> None:
    with pytest.raises(ValueError, match="001F"):
        dataplane.client(full_name("default", "acme"))


def test_tenant_beyond_the_limit_is_refused_and_the_others_are_served(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane, dataplane.client() as client, dataplane.client("other") as other:
        dataplane.apply([TestCard("M0")])
        for number in range(MAX_TENANTS):
            client.for_tenant(f"t{number}").exists(["key"])
        late = client.for_tenant("late")
        with pytest.raises(RequestRefusedError, match="1024 per namespace"):
            late.put(["key"], [b"value"])
        assert late.clear_namespace()
        for served in (client, client.for_tenant("t0"), other.for_tenant("late")):
            assert_round_trip(served)
        assert client.counters["sessions"] == 1
        assert client.stats()["tenant_requests_refused"] == 1


def test_unconfirmed_clears_are_repeated_in_the_next_session(client: Client, short_path: Path) -> None:
    names = ["first", "second", "kept"]
    blocks = [store_blocks(client.for_tenant(name), 1) for name in names]
    with connect(short_path / "late.sock", namespace="default", timeout=DEFAULT_TIMEOUT) as late:
        views = list(map(late.for_tenant, names))
        assert not views[0].clear_namespace()
        assert not views[1].clear_namespace()
        (short_path / "late.sock").symlink_to(str(client.config.socket))
        wait_until(lambda: late.connected, "the connection")
        assert list(map(count_hits, views, blocks)) == [0, 0, 1]


def test_older_gateway_gets_no_request_of_a_tenant(proxy: GatewayProxy) -> None:
    proxy.rewrites[wire.HELLO] = _as_version_4
    with connect(proxy.path, namespace="older", timeout=DEFAULT_TIMEOUT) as client:
        wait_until(lambda: client.connected, "the connection")
        block = store_blocks(client, 1)
        view = client.for_tenant("acme")
        assert view.put(["key"], [b"value"]) == [Status.NOT_STORED]
        assert isinstance(client.last_error, IncompatibleReleaseError)
        assert count_hits(view, block) == 0
        assert not view.clear_namespace()
        view.count_restored_tokens(5)
        assert count_hits(client, block) == 1
        [report] = wait_until(lambda: proxy.frames(wire.REPORT), "the report")
        assert not wire.HEADER.unpack_from(report)[3] & wire.TENANT
        assert (len(proxy.frames(wire.PUT)), proxy.frames(wire.CLEAR)) == (1, [])
