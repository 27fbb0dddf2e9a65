"""One node of a local cluster's fleet, whose engines look provisioned, and which clustercli drives."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from akv.cli.local import LocalCluster
from controlplane.base.files import claim_directory
from controlplane.fleet.agent.engines.environment import DesiredEngine, Environment
from tests.support.agents import agent_process
from tests.support.cli import Outcome, cli, query
from tests.support.procs import wait_until
from tests.support.shards import kill_shards


def site_packages(environment: Path) -> Path:
    [folder] = environment.glob("lib/python3.*/site-packages")
    return folder


def empty_environment(folder: Path, engine: str, version: str, python: str | Path = sys.executable) -> Path:
    """Create an environment without packages, which the agent in `folder` treats as provisioned."""
    environment = Environment(folder / "engines", DesiredEngine(engine, version, "cuda"))
    claim_directory(environment.root, "engines_dir")
    subprocess.run([python, "-m", "venv", "--without-pip", environment.path], timeout=60, check=True)
    environment.finish({})
    return environment.path


def write_program(environment: Path, name: str, source: str) -> None:
    program = environment / "bin" / name
    program.write_text(f"#!{environment}/bin/python\n{source}")
    program.chmod(0o755)


@dataclass
class FleetNode:
    cluster: LocalCluster
    folder: Path

    def apply(self, name: str, *options: str, **profile: Any) -> Outcome:
        """Run `fleet models apply` for one replica of a profile that asks for the gateway."""
        profiles = [{"name": "only", "gateway": True, "drain_seconds": 0, **profile}]
        file = self.folder / f"{name}.yaml"
        file.write_text(json.dumps({"name": name, "replicas": 1, "profiles": profiles}))
        return cli(self.cluster, "fleet", "models", "apply", str(file), *options)

    def shard(self, model: str) -> dict[str, Any]:
        """Return the model's shard, or an empty dictionary before it is placed."""
        return next(iter(query(self.cluster, "fleet", "shards", "--model", model)["shards"]), {})

    def engine_pid(self, model: str) -> int:
        state = self.folder / "state" / "shards" / f"{model}-0-0" / "state.json"
        return int(json.loads(state.read_text())["engine"]["pid"])


@contextmanager
def fleet_node(cluster: LocalCluster, folder: Path) -> Iterator[FleetNode]:
    """Run an agent beside the cluster's first gateway. Its shards are killed on exit."""
    try:
        with agent_process(folder, cluster.hosts[0].endpoint, gateway_socket=str(cluster.gateway.socket)):
            wait_until(
                lambda: query(cluster, "fleet", "nodes")["nodes"], "the node registers", 120, every=0.2
            )
            yield FleetNode(cluster, folder)
    finally:
        kill_shards(folder / "state" / "shards")
