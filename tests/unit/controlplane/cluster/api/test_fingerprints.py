"""Fingerprints, from a client's announcement to the text of `clustercli stats`."""

from collections import Counter
from typing import Any
from uuid import UUID

import pytest
from akv_client._protocol.wire import encode_announcement

from akv.v1 import cache_pb2 as pb
from clustercli.output import to_document
from clustercli.render.traffic import detail_tables, traffic_warnings
from controlplane.base.request_errors import InvalidRequest
from controlplane.health.report_table import MAX_ANNOUNCEMENTS, ReportTable
from controlplane.model.fingerprints import MAX_LISTED, MAX_PER_GATEWAY
from dataplane.fingerprints import parse_announcements


def engine(model: str, **parts: int) -> bytes:
    return encode_announcement({model: {name: f"{value:08x}" for name, value in parts.items()}})


def report(number: int, **namespaces: list[bytes]) -> pb.ReportGatewayRequest:
    rows = parse_announcements({name: Counter(texts) for name, texts in namespaces.items()})
    return pb.ReportGatewayRequest(
        gateway_id=str(UUID(int=number)), hostname=f"gpu-{number}", announcements=rows
    )


def shown(*reports: pb.ReportGatewayRequest) -> dict[str, Any]:
    table = ReportTable(0.0)
    for request in reports:
        table.add("pod", request, 1)
    return to_document(table.traffic(2))


def test_replicas_that_differ_are_told_from_other_models() -> None:
    usual = engine("llama", weights=1, dtype=1)
    odd = engine("llama", weights=1, dtype=2)
    traffic = shown(
        report(1, chat=[usual, usual], test=[odd]), report(2, chat=[usual, odd, engine("qwen", weights=2)])
    )
    assert detail_tables(traffic)[0]["rows"] == [
        ["chat", "llama", "3", "gpu-1, gpu-2", "differs: dtype=00000001"],
        ["chat", "llama", "1", "gpu-2", "differs: dtype=00000002"],
        ["chat", "qwen", "1", "gpu-2", "separate model"],
        ["test", "llama", "1", "gpu-1", "all the same"],
    ]
    [warning] = traffic_warnings(traffic)
    assert "namespace chat" in warning


@pytest.mark.parametrize(
    ("other", "differing"),
    [
        (engine("/mnt/a", weights=1, code=1), [[]]),
        (engine("/mnt/a", weights=1, code=2), [["code"]] * 2),
        (engine("a", weights=2, code=1), [["weights"]] * 2),
        (engine("a", weights=1, code=1, weight_update=1), [["weight_update"]] * 2),
    ],
)
def test_replicas_have_the_same_name_or_weights(other: bytes, differing: list[list[str]]) -> None:
    traffic = shown(report(1, chat=[engine("a", weights=1, code=1), other]))
    assert [group["differing_parts"] for group in traffic["engine_groups"]] == differing


def test_names_carry_no_credentials_or_control_characters() -> None:
    """Threat model: a gateway cannot put control characters in a report or an alarm."""
    texts = [engine("s3://me:secret@host/my model?token=secret", code=1), b"\x1b[2J code=00000001", b"\xff"]
    request = report(1, chat=texts)
    assert [row.model for row in request.announcements] == ["s3://host/my_model"]
    request.announcements[0].model = "\x1b[2J"
    with pytest.raises(InvalidRequest):
        shown(request)


def test_invented_fingerprints_are_bounded_and_hide_no_other_namespace() -> None:
    """Threat model: a gateway cannot exhaust the leader's memory with reports, or hide the gateways,
    namespaces and version alarms of other certificates.
    """
    flood = {f"n{index}": [engine("a", code=code) for code in range(20)] for index in range(10)}
    rows = report(0, **flood, quiet=[engine("a", code=1)]).announcements
    assert len(rows) == MAX_PER_GATEWAY
    assert "quiet" in {row.namespace for row in rows}

    traffic = shown(*(report(n, **{f"{name}-{n}": flood[name] for name in flood}) for n in range(80)))
    assert traffic["gateway_count"] == 80
    assert len(traffic["engine_groups"]) == MAX_LISTED
    assert traffic["unlisted_engine_groups"] == MAX_ANNOUNCEMENTS - MAX_LISTED


def test_states_of_replicas_add_up_and_an_invalid_state_is_ignored() -> None:
    def replica(**state: object) -> bytes:
        return encode_announcement({"llama": {"weights": "00000001"}}, state)

    change = {"name": "dtype", "before": "float16", "after": "bfloat16"}
    cold = replica(kv_bytes=100, min_tokens=128, short_prompts=2, changes=[change])
    [group] = shown(report(1, chat=[cold, cold]), report(2, chat=[cold]))["engine_groups"]
    expected = {"kv_bytes": 300, "min_tokens": 128, "short_prompts": 6, "unrepeated_prompts": 0}
    assert group["state"] == expected | {"changes": [change]}

    for invalid in (replica(kv_bytes=-1), replica(kv_bytes=1, changes=[change | {"after": "\x1b[2J"}])):
        [group] = shown(report(1, chat=[invalid]))["engine_groups"]
        assert (group["engines"], group["state"]["kv_bytes"]) == (1, 0)
