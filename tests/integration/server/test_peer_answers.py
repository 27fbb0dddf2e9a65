"""Fuzzes correctly signed answers, from the parser to the gateway's settings and the dataplane's clears."""

from __future__ import annotations

import asyncio
import json
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from akv.v1 import cluster_pb2
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.server.health.peers import sharing_alarms
from controlplane.server.health.snapshot import SharingState
from controlplane.server.peers.clears import own_clears, relayed_clears, select_clears
from controlplane.server.peers.messages import MAX_CLEARS, Answer, Failure
from controlplane.server.peers.protocol import read_answer
from controlplane.server.peers.table import peer_devices, update_peers
from dataplane._native import NamespaceTable
from dataplane.generations import GenerationStore
from tests.support.broken_peer import answer_fields

OWN = [{"serial": "OWN", "nqn": "nqn.own", "traddr": "127.0.0.1", "trsvcid": "4420"}]
PATH = {"transport": "tcp", "traddr": "192.0.2.2", "trsvcid": "4420"}
CARD = {"serial": "A", "nqn": "nqn.a", "paths": [PATH]}
NONCE = "0" * 32

_ascii = st.text(st.characters(min_codepoint=33, max_codepoint=126), min_size=1, max_size=20)
_paths = st.fixed_dictionaries(
    {
        "transport": st.sampled_from(["tcp", "rdma"]),
        "traddr": st.sampled_from(["127.0.0.1", "192.0.2.2", "::ffff:192.0.2.2", "[::1]", "::1", "1::"]),
        "trsvcid": st.sampled_from(["4420", "65535"]),
    },
    optional={"insecure_skip_verify": st.just(False)},
)
_cards = st.fixed_dictionaries(
    {
        "serial": st.sampled_from(["OWN", "A", "null", "0660", "1_0", "1e3", "<<", "=", "~"]) | _ascii,
        "nqn": _ascii.map("nqn.{}".format),
        "paths": st.lists(_paths, min_size=1, max_size=3),
    }
)
_clears = st.dictionaries(
    st.text(st.characters(min_codepoint=1, codec="utf-8"), min_size=1, max_size=8),
    st.tuples(st.floats(allow_nan=False, allow_infinity=False), st.just(NONCE)).map(list),
    max_size=3,
)
_valid = st.builds(
    answer_fields, host=st.text(), cards=st.lists(_cards, max_size=4), clears=_clears, relayed_clears=_clears
)
_odd = st.sampled_from([True, "", "\0", "\ud800", "0.0.0.0", "::1%\n", "host", "04420", 10**400, "x" * 300])
_values = st.recursive(
    _odd | st.none() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text() | st.just("\0"), inner, max_size=3),
    max_leaves=4,
)


def _containers(value: Any) -> list[tuple[Any, Any]]:
    """Return each list or dictionary within `value`, once with each of its indexes or keys."""
    if not isinstance(value, dict | list):
        return []
    keys = list(value) if isinstance(value, dict) else range(len(value))
    return [place for key in keys for place in [(value, key), *_containers(value[key])]]


@st.composite
def _answers(draw: st.DrawFn) -> bytes:
    """Draw a valid answer, and replace at most one of its values."""
    fields = draw(_valid)
    if draw(st.booleans()):
        container, key = draw(st.sampled_from(_containers(fields)))
        container[key] = draw(_values)
    return json.dumps(fields).encode()


async def _apply(directory: Path, outcomes: dict[str, Answer | Failure]) -> None:
    answers = {address: outcome for address, outcome in outcomes.items() if isinstance(outcome, Answer)}
    selection = select_clears({}, answers, in_use=(), now=1.8e9)
    table = await GenerationStore(NamespaceTable(), directory).merge(selection.adopted)
    assert await GenerationStore(NamespaceTable(), directory).merge({}) == table
    relayed = Answer(**answer_fields(clears=own_clears(table), relayed_clears=relayed_clears(table)))
    assert read_answer(relayed.model_dump_json().encode()) == relayed

    peers = update_peers(
        (), outcomes, members=outcomes, own_serials=["OWN"], connections=(), refused_clears=selection.refused
    )
    for alarm in sharing_alarms("host", SharingState(peers), ()):
        assert alarm.text.isprintable()
    for answer in answers.values():
        assert cluster_pb2.ServerPeer(host=answer.host).host.isprintable()

    devices = peer_devices(peers)
    entries = [*OWN, *(device.model_dump() for device in devices)]
    GatewayConfig.load("gateway.yaml", {"storage_devices": entries, "dynamic_devices": True}, {})
    assert "OWN" not in {device.serial for device in devices}
    assert not any(device.insecure_skip_verify for device in devices)


@settings(deadline=None)
@given(st.lists(_answers(), min_size=1, max_size=2))
def test_no_answer_stops_the_server_displaces_its_card_or_changes_its_settings(bodies: list[bytes]) -> None:
    """Threat model: a peer cannot stop another server, displace that server's own cards or change its
    settings with an answer.
    """
    outcomes = {f"192.0.2.{number}": read_answer(body) for number, body in enumerate(bodies, start=1)}
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(_apply(Path(directory), outcomes))


@pytest.mark.parametrize(
    "changes",
    [
        {"cards": [CARD | {"paths": [PATH, PATH | {"insecure_skip_verify": True}]}]},
        {"cards": [CARD | {"paths": [PATH | {"traddr": "name.example"}]}]},
        {"cards": [CARD | {"paths": [PATH | {"traddr": "fe80::1%eth0"}]}]},
        {"cards": [CARD | {"paths": [PATH | {"trsvcid": str(port)} for port in range(1, 17)]}] * 9},
        {"clears": {"": [1.0, NONCE]}},
        {"clears": {"a": [float("nan"), NONCE]}},
        {"relayed_clears": {"a": [float("-inf"), NONCE]}},
        {"clears": {"a": [1.0, NONCE * 2]}},
        {"clears": {str(number): [1.0, NONCE] for number in range(MAX_CLEARS + 1)}},
        {"addresses": list(map(str, range(1000)))},
        {"addresses": ["a"] * 1_000_000},
        {"unknown": [0] * 1_000_000},
    ],
)
def test_an_invalid_answer_is_ignored_with_an_alarm(changes: dict[str, Any]) -> None:
    outcome = read_answer(json.dumps(answer_fields(**changes)).encode())
    assert isinstance(outcome, Failure)
    assert outcome.alarm == "peer-invalid"
