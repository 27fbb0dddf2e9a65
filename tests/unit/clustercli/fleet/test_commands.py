"""Fleet commands without a cluster: JSON, tables, model files and progress polling."""

from __future__ import annotations

import json
from collections.abc import Iterator
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console, RenderableType

from akv.v1 import agent_pb2, fleet_pb2
from clustercli.call import CallError
from clustercli.fleet import progress
from clustercli.fleet.commands import engines
from clustercli.fleet.model_file import ModelFileError, read_model
from clustercli.fleet.render import fleet as render_fleet
from clustercli.output import to_document
from clustercli.session import Output, Session
from clustercli.target import Target
from tests.support.manual_clock import ManualClock

NODE = fleet_pb2.NodeSummary(
    node_id="gpu-1",
    state=fleet_pb2.NODE_STATE_SUSPECT,
    draining=True,
    agent_version="0.1.0",
    gpus=8,
    gpus_unhealthy=1,
    memory_total_bytes=1 << 40,
    engines={"vllm": "0.11.0", "sglang": "0.5"},
    problems=["gpu 3: xid 79"],
)
SHARD = fleet_pb2.Shard(
    shard_id="m-0-0",
    replica_id="m/0",
    model="m",
    profile="p",
    node_id="gpu-1",
    state=agent_pb2.SHARD_STATE_STARTING,
    progress=agent_pb2.ShardProgress(source="weights", bytes_done=25, bytes_total=100),
)


def printed(table: RenderableType) -> str:
    console = Console(file=StringIO(), width=240, highlight=False, markup=False)
    console.print(table)
    assert isinstance(console.file, StringIO)
    return console.file.getvalue()


def test_document_has_all_fields_with_native_types() -> None:
    document = json.loads(json.dumps(to_document(NODE)))
    assert document["state"] == "suspect"
    assert document["memory_total_bytes"] == 1 << 40
    assert (document["connected"], document["shards"]) == (False, 0)
    assert list(document["engines"]) == ["sglang", "vllm"]
    assert set(document) == {field.name for field in fleet_pb2.NodeSummary.DESCRIPTOR.fields}


def test_unset_fields_are_null_and_unknown_enums_numeric() -> None:
    document = to_document(fleet_pb2.Shard(state=77))  # type: ignore[arg-type]
    assert (document["progress"], document["exit_code"], document["state"]) == (None, None, "77")
    assert to_document(fleet_pb2.Shard(exit_code=0))["exit_code"] == 0


def test_node_and_shard_tables() -> None:
    nodes = to_document(fleet_pb2.ListNodesResponse(leader="host-1", nodes=[NODE], waiting="waits for gpu-2"))
    text = printed(render_fleet.nodes_table(nodes))
    expected = ["gpu-1", "suspect, draining, no stream", "8 (1 unhealthy)", "1024 GiB", "xid 79", "waits for"]
    assert [word for word in expected if word not in text] == []
    shards = to_document(
        fleet_pb2.ListShardsResponse(
            shards=[SHARD], unplaced=[fleet_pb2.Unplaced(replica_id="m/1", reason="no room")]
        )
    )
    text = printed(render_fleet.shards_table(shards))
    expected = ["m-0-0", "m (p)", "starting", "weights 25 % of 100 bytes", "m/1 is unplaced: no room"]
    assert [word for word in expected if word not in text] == []


def test_node_table_without_inventory() -> None:
    text = printed(render_fleet.node_table(to_document(fleet_pb2.GetNodeResponse(summary=NODE))))
    assert "gpu-1" in text


def test_node_table_with_full_inventory() -> None:
    node = agent_pb2.Register(
        hostname="gpu-1.test",
        cpu=agent_pb2.Cpu(count=64, model="EPYC"),
        gpus=[agent_pb2.Gpu(index=0, uuid="GPU-a", memory_total_bytes=80 << 30)],
        ib_ports=agent_pb2.IbPortsReport(ports=[agent_pb2.IbPort(hca="mlx5_0", port=1, state="ACTIVE")]),
        storage=agent_pb2.StorageReport(file_systems=[agent_pb2.Storage(path="/data", free_bytes=5)]),
    )
    response = fleet_pb2.GetNodeResponse(
        summary=NODE,
        node=node,
        load=agent_pb2.NodeLoad(load1=1.5),
        rates=[fleet_pb2.PortRates(hca="mlx5_0", port=1, transmit_bytes_per_second=2e9)],
        shards=[SHARD],
        events=[fleet_pb2.NodeEvent(at=1000, kind="fabrics", before="ib0", after="")],
    )
    text = printed(render_fleet.node_table(to_document(response)))
    expected = ["64 cores of EPYC", "GPU-a", "mlx5_0/1", "2.0 GB/s", "/data", "load 1.50", "m-0-0", "fabrics"]
    assert [word for word in expected if word not in text] == []


MODEL = """
name: qwen
replicas: 2
profiles:
  - name: h100
    engine: vllm
    arguments: [--model, Qwen/Qwen3-32B, --port, "{port}"]
    gpus: 2
    drain_seconds: 0
"""


def test_read_model(tmp_path: Path) -> None:
    file = tmp_path / "model.yaml"
    file.write_text(MODEL)
    model = read_model(file)
    assert (model.name, model.replicas, model.profiles[0].gpus) == ("qwen", 2, 2)
    assert model.profiles[0].HasField("drain_seconds")


def test_models_get_output_is_a_valid_model_file(tmp_path: Path) -> None:
    file = tmp_path / "model.yaml"
    file.write_text(MODEL)
    model = read_model(file)
    document = to_document(model)
    del document["revision"]
    file.write_text(json.dumps(document))
    assert read_model(file) == model


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("name: m\nreplica: 2\n", "replica is not a key of a model: valid keys are name, replicas, profiles"),
        ("name: m\nrevision: 2\n", "assigned by the service"),
        ("name: m\nreplicas: many\n", "replicas is 'many', not an integer"),
        ("name: m\nreplicas: true\n", "replicas is True, not an integer"),
        ("name: m\nreplicas: -1\n", "replicas"),
        ("name: 3\n", "name is 3, not text"),
        ("- a\n", "not lines of KEY: VALUE"),
        ("name: m\nprofiles: p\n", "profiles is 'p', not a list"),
        ("name: m\nprofiles: [p]\n", r"profiles\[0\] is 'p', not a mapping"),
        (
            "name: m\nprofiles:\n  - nam: p\n",
            r"profiles\[0\].nam is not a key of a profile: valid keys are name, engine, engine_version, ",
        ),
        ("name: m\nprofiles: [{enginVersion: p}]\n", "enginVersion is not a key"),
        ("name: m\nprofiles: [{arguments: [--port, 80]}]\n", r"arguments\[1\] is 80, not text"),
        ("name: m\nprofiles: [{gateway: 1}]\n", "gateway is 1, not true or false"),
        ("name: m\nprofiles: [{start_seconds: soon}]\n", "start_seconds is 'soon', not a number"),
        ("name: m\nprofiles: [{environment: {A: 1}}]\n", "quote numeric values"),
    ],
)
def test_invalid_model_error_names_file_and_field(tmp_path: Path, text: str, message: str) -> None:
    file = tmp_path / "model.yaml"
    file.write_text(text)
    with pytest.raises(ModelFileError, match=message) as caught:
        read_model(file)
    assert str(file) in str(caught.value)


def test_follow_prints_each_change_once(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "POLL_SECONDS", 0.0)
    running = fleet_pb2.Shard()
    running.CopyFrom(SHARD)
    running.state = agent_pb2.SHARD_STATE_RUNNING
    running.ClearField("progress")
    responses: list[list[fleet_pb2.Shard]] = [[], [SHARD], [SHARD], [running], []]
    documents = iter([to_document(fleet_pb2.ListShardsResponse(shards=shards)) for shards in responses])
    seen: list[Any] = []

    def done(document: dict[str, Any]) -> bool:
        seen.append(document)
        return len(seen) == 5

    progress.follow(lambda: next(documents), done, "start", 60.0)
    assert capsys.readouterr().err.splitlines() == [
        "m-0-0: starting on gpu-1, weights 25 % of 100 bytes",
        "m-0-0: running on gpu-1",
        "m-0-0: gone",
    ]


def test_follow_times_out() -> None:
    empty = to_document(fleet_pb2.ListShardsResponse())
    with pytest.raises(CallError, match="not done within 0 s"):
        progress.follow(lambda: empty, lambda _: False, "start of m", 0.0)


def test_follow_retries_only_transient_errors(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "POLL_SECONDS", 0.0)
    no_leader = CallError("fleet shards failed on host-2: no host leads", 1, transient=True)
    responses: Iterator[CallError | None] = iter(
        [None, no_leader, no_leader, None, no_leader, CallError("no model m", 1)]
    )

    def fetch() -> dict[str, Any]:
        if error := next(responses):
            raise error
        return to_document(fleet_pb2.ListShardsResponse())

    with pytest.raises(CallError, match="no model m"):
        progress.follow(fetch, lambda _: False, "start of m", 60.0)
    assert (
        capsys.readouterr().err.splitlines()
        == ["clustercli: fleet shards failed on host-2: no host leads"] * 2
    )


def provision_state(state: str, version: str = "2") -> dict[str, Any]:
    """Build a state with a connected node, a disconnected one and one that cannot install vLLM."""
    install = agent_pb2.EngineInstall(engine="vllm", version=version, state=state, detail="")
    nodes = [
        fleet_pb2.NodeProvision(node_id="a", engines=[install]),
        fleet_pb2.NodeProvision(node_id="offline"),
        fleet_pb2.NodeProvision(node_id="incapable", not_installable=["vllm"]),
    ]
    wanted = [agent_pb2.DesiredEngine(engine="vllm", version="2")]
    return {
        **to_document(fleet_pb2.SetEnginesResponse(engines=wanted, nodes=nodes)),
        "connected": {"a", "incapable"},
    }


@pytest.mark.parametrize(("state", "polls"), [("installed", 4), ("unsupported", 4), ("failed", 5)])
def test_provision_waits_for_connected_nodes_and_ignores_stale_failures(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, state: str, polls: int
) -> None:
    clock = ManualClock()
    times = SimpleNamespace(monotonic=clock, sleep=lambda seconds: None)
    for module in (progress, engines):
        monkeypatch.setattr(module, "time", times)
    seen = [
        provision_state("installed", "1"),
        provision_state("wanted"),
        provision_state("downloading"),
        *[provision_state(state)] * 3,
    ]
    pending = iter(seen)

    def fetch(session: Session) -> dict[str, Any]:
        clock.now += 3.0
        return next(pending)

    monkeypatch.setattr(engines, "_fetch", fetch)
    session = Session(Target("127.0.0.1:1"), Output.TABLE, None)
    document = engines._follow(session, 600.0)
    assert len(seen) - len(list(pending)) == polls
    failures = [] if state == "installed" else [f"vllm is {state} on a"]
    assert engines._install_failures(document, document["connected"]) == failures
    assert engines._install_failures(document, {"incapable"}) == ["no connected node can install vllm"]
    expected = ["a: vllm 1 installed", "a: vllm 2 wanted", "a: vllm 2 downloading", f"a: vllm 2 {state}"]
    assert capsys.readouterr().err.splitlines() == expected
