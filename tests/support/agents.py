"""Configures agents and runs them on the test's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import yaml

from controlplane.fleet.agent.service import Agent
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.fleet.agent.state import AgentState
from controlplane.security.credentials import CredentialFiles
from controlplane.security.pki import Role
from tests.support.pki import run_authority
from tests.support.procs import Program, python_environment, python_module


def key_paths(files: CredentialFiles) -> dict[str, str]:
    return {
        "cluster_ca": str(files.ca),
        "cluster_cert": str(files.certificate),
        "cluster_key": str(files.key),
    }


def write_config(folder: Path, node_id: str, hosts: str, **keys: Any) -> Path:
    """Write an agent.yaml with all paths under `folder` and a certificate from the test CA."""
    folder.mkdir(parents=True, exist_ok=True)
    document = {
        "node_id": node_id,
        "address": "127.0.0.1",
        "cluster_hostname": hosts,
        "state_dir": str(folder / "state"),
        "engines_dir": str(folder / "engines"),
        "heartbeat_ms": 200,
        **keys,
    }
    if not keys.keys() & {"cluster_cert", "cluster_security"}:
        document.update(key_paths(run_authority().once(Role.AGENT, node_id)))
    path = folder / "agent.yaml"
    path.write_text(yaml.safe_dump(document))
    return path


@asynccontextmanager
async def agent(path: Path) -> AsyncIterator[Agent]:
    """Run an agent. Its shards keep running after the context exits."""
    config = AgentConfig.load_yaml(path, {})
    with AgentState(Path(config.state_dir)) as state:
        running = Agent(config, state)
        task = asyncio.create_task(running.run(), name="agent")
        try:
            yield running
        finally:
            running.stop.set()
            await task


def agent_process(
    folder: Path, hosts: str, environment: Mapping[str, str] | None = None, **keys: Any
) -> Program:
    """Start akv-agent for a LocalCluster. The node is named after `folder`."""
    path = write_config(
        folder, folder.name, hosts, cluster_security="insecure-loopback", heartbeat_ms=3000, **keys
    )
    command = python_module("controlplane.fleet.agent", "--config", str(path))
    return Program(command, name=folder.name, env=python_environment(environment))
