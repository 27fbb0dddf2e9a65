"""Shards with `gateway: true`, as clustercli shows them. The engines are stand-ins; `akv-run` is real."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client.compat.releases import newest_release

from akv.cli.local import LocalCluster
from tests.support.cli import cli, query
from tests.support.fleet_node import FleetNode, empty_environment, fleet_node, site_packages, write_program
from tests.support.procs import wait_until

SECONDS = 120
SUPPORTED = newest_release("vLLM")
UNSUPPORTED = "99.0.0"
# Writes what it was given into the file that is its model.
VLLM = """
import json, os, pathlib, signal, sys, akv_client
seen = {"argv": sys.argv, "client": akv_client.__file__, "socket": os.environ["AKV_GATEWAY_SOCKET"]}
pathlib.Path(sys.argv[2] + ".new").write_text(json.dumps(seen))
os.rename(sys.argv[2] + ".new", sys.argv[2])
signal.pause()
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FleetNode]:
    folder = tmp_path_factory.mktemp("fleet") / "gpu-1"
    for version in (SUPPORTED, UNSUPPORTED):
        environment = empty_environment(folder, "vllm", version)
        write_program(environment, "vllm", VLLM)
        metadata = site_packages(environment) / f"vllm-{version}.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Name: vllm\nVersion: {version}\n")
    with LocalCluster(hosts=1) as cluster, fleet_node(cluster, folder) as node:
        yield node


def wait_reason(node: FleetNode, model: str, text: str) -> None:
    wait_until(lambda: text in node.shard(model).get("reason", ""), f"the reason {text}", SECONDS, every=0.2)


def test_shard_gets_the_client_the_options_and_a_supported_release(node: FleetNode, tmp_path: Path) -> None:
    report = tmp_path / "report"
    applied = node.apply("a", engine="vllm", arguments=[str(report)], connector_options={"namespace": "7"})
    assert (applied.returncode, applied.stderr) == (0, "")
    wait_until(report.exists, "the engine starts", SECONDS)
    seen = json.loads(report.read_text())
    program, *_, flag, config = seen["argv"]
    assert SUPPORTED in program
    assert "--shutdown-timeout" in seen["argv"]
    assert flag == "--kv-transfer-config"
    assert json.loads(config)["kv_connector_extra_config"] == {"namespace": "7"}
    assert Path(seen["client"]).is_relative_to(node.folder / "engines/.client")
    assert seen["socket"] == str(node.cluster.gateway.socket)


def test_refusal_on_the_node_is_the_shards_reason(node: FleetNode) -> None:
    program = node.folder / f"engines/vllm/{UNSUPPORTED}~cuda/bin/vllm"
    assert node.apply("b", engine="process", arguments=[str(program), "serve", "m"]).returncode == 0
    wait_reason(node, "b", f"but vLLM {UNSUPPORTED} is installed; change the release")
    assert cli(node.cluster, "fleet", "models", "delete", "b").returncode == 0


def test_conflict_is_refused_before_the_model_is_stored(node: FleetNode) -> None:
    refused = node.apply("c", engine="vllm", arguments=["m", "--prefix-caching-hash-algo", "xxhash"])
    assert refused.returncode != 0
    assert "--prefix-caching-hash-algo conflicts with akv" in refused.stderr
    assert "c" not in [model["name"] for model in query(node.cluster, "fleet", "models")["models"]]


def test_unsupported_release_needs_its_option(node: FleetNode) -> None:
    refused = cli(node.cluster, "fleet", "provision", f"vllm={UNSUPPORTED}/cuda")
    assert refused.returncode != 0
    assert "--without-cache" in refused.stderr
    assert query(node.cluster, "fleet", "provision")["engines"] == []
    accepted = cli(
        node.cluster, "fleet", "provision", f"vllm={UNSUPPORTED}/cuda", "--without-cache", "--wait"
    )
    assert accepted.returncode == 0
    assert f"warning: vllm {UNSUPPORTED} cannot use the cache" in accepted.stderr
    assert cli(node.cluster, "fleet", "provision", "--nothing").returncode == 0


def test_shard_starts_without_its_gateway_and_says_so(node: FleetNode) -> None:
    node.cluster.gateway.dataplane.kill()
    applied = node.apply("d", "--wait", engine="process", arguments=["sleep", "1d"])
    assert applied.returncode == 0
    assert "warning: model d, profile only: its command is not `vllm serve`" in applied.stderr
    wait_reason(node, "d", "start the gateway")
    [summary] = query(node.cluster, "fleet", "nodes")["nodes"]
    assert node.shard("d")["reason"] in summary["problems"]
    details = query(node.cluster, "fleet", "nodes", "show", "gpu-1")
    assert details["node"]["problems"] == []  # One would take a GPU away.

    node.cluster.gateway.start()
    wait_until(lambda: not node.shard("d")["reason"], "the warning ends", SECONDS, every=0.2)
    assert (node.shard("d")["state"], node.shard("d")["failures"]) == ("running", 0)
