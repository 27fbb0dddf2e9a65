"""Building and validating shard specs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.agent.shards.spec import SpecError
from controlplane.fleet.agent.shards.spec_builder import (
    InstalledEngine,
    NodeResources,
    build_spec,
    version_key,
)


def start_request(**fields: object) -> pb.StartShard:
    base: dict[str, object] = {"shard_id": "s", "generation": 1, "engine": "tiny", "port": 8000}
    return pb.StartShard(**{**base, **fields})  # type: ignore[arg-type]


RESOURCES = NodeResources(
    address="127.0.0.1",
    engines={
        "tiny": {
            v: InstalledEngine(v, (f"/e/{v}/bin/tiny", "serve")) for v in ("0.9.0", "0.10.0", "0.10.0rc1")
        }
    },
    gpu_uuids=frozenset({"GPU-1", "GPU-2"}),
    environment={"PATH": "/bin", "AKV_AGENT_NODE_ID": "secret", "PYTHONPATH": "/x"},
)


def test_builds_command_and_environment() -> None:
    arguments = [
        "--model",
        "{model_path}",
        "-p={port}",
        '{"a": {"b": 1}}',
        "{rank}/{world_size}@{head}",
        "{no}",
    ]
    spec = build_spec(
        start_request(
            arguments=arguments,
            environment={"X": "{address}:{port}"},
            gpu_uuids=["GPU-2", "GPU-1"],
            rank=1,
            world_size=4,
            head_address="127.0.0.2:9",
        ),
        RESOURCES,
        "/w/m",
    )
    assert spec.argv == (
        *("/e/0.10.0/bin/tiny", "serve", "--model", "/w/m", "-p=8000"),
        *('{"a": {"b": 1}}', "1/4@127.0.0.2:9", "{no}"),
    )
    assert spec.env == {
        "PATH": "/bin",
        "X": "127.0.0.1:8000",
        "CUDA_VISIBLE_DEVICES": "GPU-2,GPU-1",
        "NVIDIA_VISIBLE_DEVICES": "GPU-2,GPU-1",
    }
    assert spec.engine_version == "0.10.0"


def test_a_shard_without_gpus_sees_none() -> None:
    env = build_spec(start_request(environment={"CUDA_VISIBLE_DEVICES": "all"}), RESOURCES, "").env
    assert (env["CUDA_VISIBLE_DEVICES"], env["NVIDIA_VISIBLE_DEVICES"]) == ("", "void")


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"engine_version": "7"}, "tiny 7 is not installed; available: 0.10.0, 0.10.0rc1, 0.9.0"),
        ({"engine": "vllm"}, "'vllm' is not installed here"),
        ({"engine": "process"}, "has no command"),
        ({"gpu_uuids": ["GPU-1", "GPU-1"]}, "gpu_uuids is invalid"),
        ({"gpu_uuids": ["GPU-3"]}, "no GPU 'GPU-3'"),
        ({"shard_id": "-x"}, "shard id '-x'"),
        ({"shard_id": ""}, "shard id ''"),
        ({"shard_id": "a/b"}, "shard id 'a/b'"),
        ({"shard_id": "."}, "shard id '.'"),
        ({"arguments": ["a\0b"]}, "has a NUL"),
        ({"environment": {"A=B": "x"}}, "'A=B' is not the name"),
        ({"health_path": "health"}, "health_path is invalid"),
        ({"health_path": "/a b"}, "health_path is invalid"),
        ({"drain_path": "/d", "drain_signal": "SIGTERM"}, "together is invalid"),
        ({"drain_signal": "SIGKILL"}, "drain_signal is invalid"),
        ({"stop_grace_seconds": -1.0}, "stop_grace_seconds is invalid"),
        ({"stop_grace_seconds": float("nan")}, "stop_grace_seconds is invalid"),
        ({"port": 70_000}, "port is invalid"),
        ({"gateway": True}, "set gateway_socket"),
    ],
)
def test_invalid_requests_are_rejected(fields: dict[str, object], reason: str) -> None:
    with pytest.raises(SpecError) as error:
        build_spec(start_request(**fields), RESOURCES, "")
    assert reason in str(error.value)


def test_engines_own_programs_come_first() -> None:
    resources = replace(RESOURCES, engines={"tiny": {"1": InstalledEngine("1", ("tiny",), "/e/bin")}})
    assert build_spec(start_request(), resources, "").env["PATH"] == "/e/bin:/bin"


def cached_argv(**fields: object) -> tuple[str, ...]:
    resources = replace(RESOURCES, gateway_socket="/run/g.sock")
    spec = build_spec(start_request(gateway=True, **fields), resources, "", Path("/client"))
    assert spec.env["AKV_GATEWAY_SOCKET"] == "/run/g.sock"
    return spec.argv


@pytest.mark.parametrize("rank", [0, 1])
def test_every_rank_of_an_engine_is_attached(rank: int) -> None:
    arguments = ["/e/vllm", "serve", "--node-rank={rank}"]
    argv = cached_argv(engine="process", arguments=arguments, rank=rank, connector_options={"namespace": "a"})
    assert argv[-5:] == ("/client/akv-run", "--option=namespace=a", "/e/vllm", "serve", f"--node-rank={rank}")


def test_other_process_gets_only_the_socket() -> None:
    assert cached_argv(engine="process", arguments=["sh", "start.sh"]) == ("sh", "start.sh")


def test_recipe_without_a_connector_cannot_have_the_gateway() -> None:
    with pytest.raises(SpecError, match="remove `gateway`"):
        cached_argv()


def test_versions_are_ordered_by_their_numbers() -> None:
    versions = ["0.9.0", "0.10.0", "0.10.0rc1", "1.0+cu124", "1.0"]
    assert max(versions, key=version_key) == "1.0+cu124"
    assert max(versions[:3], key=version_key) == "0.10.0"
