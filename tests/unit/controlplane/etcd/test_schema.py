"""Key layout, and encoding and validation of records."""

import json
from dataclasses import asdict
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd import codec, schema
from controlplane.etcd.access import READABLE_BY_GATEWAYS
from controlplane.etcd.kv import prefix_end
from controlplane.etcd.snapshot import build_snapshot
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    Health,
    HealthRecord,
    HostRecord,
    RegistryEntry,
    UnreadableRecord,
)
from controlplane.model.nvme import CardPath
from tests.support.store_keys import private_prefixes

names = st.text(min_size=1, max_size=20)


@given(names, names)
def test_keys_round_trip(host: str, device: str) -> None:
    assert schema.parse_key(schema.card_key(host, device)) == schema.RecordKey("card", host, device)
    assert schema.parse_key(schema.health_key(host, device)) == schema.RecordKey("health", host, device)
    assert schema.parse_key(schema.node_key(host)) == schema.RecordKey("node", host)
    assert schema.parse_key(schema.registry_key(device)) == schema.RecordKey("registry", "", device)
    assert schema.card_key(host, device).startswith(schema.host_prefix(host) + b"cards/")


def test_plain_names_are_not_escaped() -> None:
    assert schema.card_key("storage-1", "xdp0") == b"/targets/storage-1/cards/xdp0"
    assert schema.registry_key("L0P0") == b"/cluster/cards/L0P0"


@pytest.mark.parametrize(
    "key",
    [
        b"/leader",
        b"/cluster/step",
        b"/cluster/",
        b"/cluster/cards/",
        b"/cluster/cards/a/b",
        b"/targets//node",
        b"/targets/h/node/x",
        b"/targets/h/cards/",
        b"/targets/h/other/x",
        b"/targets/h",
        b"",
        b"\xff",
    ],
)
def test_unknown_keys_are_ignored(key: bytes) -> None:
    assert schema.parse_key(key) is None


def test_empty_names_are_refused() -> None:
    with pytest.raises(ValueError, match="empty host"):
        schema.node_key("")


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"/a/", b"/a0"), (b"a\xff\xff", b"b"), (b"\xff", b"\0"), (b"", b"\0")]
)
def test_prefix_end(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end


PATH = CardPath("tcp", "2001:db8::1", "4420")
RECORDS = [
    (schema.CONFIG_KEY, ClusterConfig("lab", 1.5, "u-1"), codec.CONFIG.encode),
    (schema.registry_key("S/1"), RegistryEntry("S/1", "nqn.x", "", 3), codec.REGISTRY.encode),
    (schema.node_key("h/1"), HostRecord("h/1", True, False, {"data": "10.0.0.1"}), codec.HOST.encode),
    (
        schema.card_key("h", "x0"),
        CardRecord("h", "x0", "S", "nqn", "", (PATH,), "stopped"),
        codec.CARD.encode,
    ),
    (
        schema.health_key("h", "x0"),
        HealthRecord("h", "x0", "S", Health.SICK, Health.UNKNOWN, 12.25, "é"),
        codec.HEALTH.encode,
    ),
]


def pair(key: bytes, value: bytes) -> pb.KeyValue:
    return pb.KeyValue(key=key, value=value)


def test_records_round_trip() -> None:
    snapshot = build_snapshot(9, [pair(key, encode(record)) for key, record, encode in RECORDS])  # type: ignore[operator]
    found = [snapshot.config, *snapshot.registry, *snapshot.hosts, *snapshot.cards, *snapshot.health]
    assert found == [record for _, record, _ in RECORDS]
    assert snapshot.revision == 9
    assert not snapshot.problems


def test_addresses_are_normalised() -> None:
    record = CardRecord("h", "x0", "S", "nqn", "", (CardPath("tcp", "::FFFF:10.0.0.1", "4420"),))
    assert codec.CARD.decode(codec.CARD.encode(record), host="h", device="x0").paths[0].traddr == "10.0.0.1"


def changed(base: dict[str, Any], **changes: Any) -> bytes:
    return json.dumps({k: v for k, v in (base | changes).items() if v is not ...}).encode()


CARD: dict[str, Any] = {"xdp_serial": "S", "nqn": "nqn.x", "uuid": "", "paths": [], "state": "running"}
HEALTH: dict[str, Any] = {"health_xdp": 0, "last_known": 0, "since": 1, "reason": "", "xdp_serial": "S"}
NODE: dict[str, Any] = {"enabled": 1, "witness": False, "addresses": {}}
ENTRY: dict[str, Any] = {"serial": "S", "nqn": "nqn.x", "uuid": "", "join_seq": 1}
LONG_PATH = {"transport": "tcp", "traddr": "10.0.0.1", "trsvcid": "70000"}

BAD = [
    (schema.card_key("h", "x"), b"", "not JSON"),
    (schema.card_key("h", "x"), b"\xff\xfe", "not JSON"),
    (schema.card_key("h", "x"), b"[" * 100_000, "not JSON"),
    (schema.card_key("h", "x"), b"[]", "not a JSON object"),
    (schema.card_key("h", "x"), changed(CARD, nqn=...), "nqn:"),
    (schema.card_key("h", "x"), changed(CARD, xdp_serial=""), "xdp_serial:"),
    (schema.card_key("h", "x"), changed(CARD, xdp_serial=5), "xdp_serial:"),
    (schema.card_key("h", "x"), changed(CARD, paths={}), "paths:"),
    (schema.card_key("h", "x"), changed(CARD, paths=[1]), "paths.0:"),
    (schema.card_key("h", "x"), changed(CARD, paths=[LONG_PATH]), "port '70000'"),
    (schema.card_key("h", "x"), changed(CARD, paths=[LONG_PATH | {"transport": "fc"}]), "transport:"),
    (
        schema.card_key("h", "x"),
        changed(CARD, paths=[LONG_PATH | {"trsvcid": "1", "traddr": "a host"}]),
        "traddr: 'a host'",
    ),
    (schema.health_key("h", "x"), changed(HEALTH, health_xdp=3), "health_xdp:"),
    (schema.health_key("h", "x"), changed(HEALTH, health_xdp=True), "health_xdp:"),
    (schema.health_key("h", "x"), changed(HEALTH, since="now"), "since:"),
    (schema.health_key("h", "x"), changed(HEALTH, since=float("nan")), "since:"),
    (schema.health_key("h", "x"), changed(HEALTH, since=10**400), "since:"),
    (schema.health_key("h", "x"), changed(HEALTH, reason="\ud800"), "invalid Unicode"),
    (schema.node_key("h"), changed(NODE, enabled=2), "enabled:"),
    (schema.node_key("h"), changed(NODE, enabled=10**400), "enabled:"),
    (schema.node_key("h"), changed(NODE, addresses={"\ud800": "a"}), "invalid Unicode"),
    (schema.node_key("h"), changed(NODE, witness=1), "witness:"),
    (schema.node_key("h"), changed(NODE, addresses={"a": 1}), "addresses.a:"),
    (schema.registry_key("T"), changed(ENTRY), "serial:"),
    (schema.registry_key("S"), changed(ENTRY, join_seq=0), "join_seq:"),
    (schema.CONFIG_KEY, changed({"name": "n", "created": 1, "uuid": ""}), "uuid:"),
]


@pytest.mark.parametrize(("key", "value", "message"), BAD)
def test_invalid_record_is_reported_and_isolated(key: bytes, value: bytes, message: str) -> None:
    good = pair(schema.node_key("good"), codec.HOST.encode(HostRecord("good", True, False)))
    snapshot = build_snapshot(1, [pair(key, value), good])
    (problem,) = snapshot.problems
    assert message in problem
    name = schema.parse_key(key)
    assert name is not None
    assert snapshot.unreadable == (UnreadableRecord(name.kind, name.host, name.name),)
    assert [host.host for host in snapshot.hosts] == ["good"]


@given(st.binary(max_size=200))
def test_arbitrary_bytes_never_raise(value: bytes) -> None:
    for key, _, _ in RECORDS:
        build_snapshot(1, [pair(key, value)])


arbitrary_values = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.just(10**400),
    st.floats(),
    st.text(),
    st.just("\ud800"),
    st.lists(st.dictionaries(st.sampled_from(["transport", "traddr", "trsvcid"]), st.text()), max_size=2),
    st.dictionaries(st.text(max_size=3), st.text(max_size=3), max_size=2),
)


@given(st.data())
def test_arbitrary_fields_give_encodable_snapshots(data: st.DataObject) -> None:
    config: dict[str, Any] = {"name": "n", "created": 1, "uuid": "u"}
    for (key, _, _), base in zip(RECORDS, (config, ENTRY, NODE, CARD, HEALTH), strict=True):
        changes = data.draw(st.dictionaries(st.sampled_from(sorted(base)), arbitrary_values, max_size=2))
        found = build_snapshot(1, [pair(key, changed(base, **changes))])
        json.dumps(asdict(found), ensure_ascii=False).encode()


def test_invalid_unicode_is_not_written() -> None:
    with pytest.raises(codec.RecordError, match="invalid Unicode"):
        codec.HOST.encode(HostRecord("h", True, False, {"data": "\ud800"}))


def test_unknown_fields_are_ignored() -> None:
    assert codec.HOST.decode(changed(NODE, later={"x": 1}), host="h").enabled


def test_stored_format_omits_key_fields_and_uses_numeric_flags() -> None:
    assert codec.HOST.encode(HostRecord("h", True, False)) == b'{"addresses":{},"enabled":1,"witness":false}'


def test_bad_uuid_and_excess_paths_leave_the_card_usable() -> None:
    value = changed(CARD, uuid="x", paths=[asdict(PATH)] * 17)
    snapshot = build_snapshot(1, [pair(schema.card_key("h", "x"), value)])
    (card,) = snapshot.cards
    assert (card.uuid, len(card.paths), len(snapshot.problems), snapshot.unreadable) == ("", 16, 2, ())


def test_private_records_sort_before_everything_that_gateways_may_read() -> None:
    prefixes = private_prefixes()
    assert {schema.LEADER_KEY, schema.FLEET_PREFIX} < prefixes
    assert all(prefix.startswith(schema.PRIVATE_PREFIX) for prefix in prefixes)
    assert prefix_end(schema.PRIVATE_PREFIX) <= min(READABLE_BY_GATEWAYS)
