"""Helpers for running the test HTTP engine under a Supervisor."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from controlplane.fleet.agent.files import DocumentError
from controlplane.fleet.agent.logs import MAX_LINES, read_log
from controlplane.fleet.agent.process_id import ProcessId, is_running
from controlplane.fleet.agent.shards.probes import ProbeConfig
from controlplane.fleet.agent.shards.shard import Shard, find_shim, kill_by_token
from controlplane.fleet.agent.shards.spec import ShardSpec, validate_spec
from controlplane.fleet.agent.shards.state import Phase, ShardDir
from controlplane.fleet.agent.shards.supervisor import Supervisor
from tests.support.addresses import LoopbackNet, free_port
from tests.support.procs import wait_until
from tests.support.waiting import eventually

ENGINE = Path(__file__).with_name("http_engine.py")
SECONDS = 30.0


def engine_spec(net: LoopbackNet, shard_id: str = "m-0-0", *flags: str, **fields: Any) -> ShardSpec:
    address = net.host(1)
    port = free_port(address)
    spec = ShardSpec(
        shard_id=shard_id,
        replica_id="m-0",
        model="m",
        profile="small",
        generation=1,
        engine="process",
        engine_version="",
        argv=(sys.executable, str(ENGINE), "--host", address, "--port", str(port), *flags),
        env={"PATH": "/usr/bin:/bin"},
        address=address,
        port=port,
        health_path="/health",
        stop_seconds=5.0,
    )
    return validate_spec(replace(spec, **fields))


@asynccontextmanager
async def run_supervisor(root: Path, probe_config: ProbeConfig | None = None) -> AsyncIterator[Supervisor]:
    """Run a supervisor over `root`. Its shards outlive the context; `kill_shards` cleans them up."""
    supervisor = Supervisor(root, lambda shard: None, probe_config)
    await supervisor.adopt()
    try:
        yield supervisor
    finally:
        await supervisor.close()


async def wait_phase(supervisor: Supervisor, shard_id: str, desired: Phase) -> Shard:
    def reached() -> bool:
        shard = supervisor.find(shard_id)
        return shard is not None and shard.status.phase is desired

    found = supervisor.find(shard_id)
    await eventually(reached, f"{shard_id} is {desired}, it is {found and found.status}", SECONDS)
    shard = supervisor.find(shard_id)
    assert shard is not None
    return shard


def log_text(shard: Shard) -> str:
    """Read the end of the log across rotated files. It may lag behind the engine's output."""
    return "".join(f"{line}\n" for line in read_log(shard.directory.log, MAX_LINES).lines)


async def worker_of(shard: Shard) -> int:
    """Wait for the PID of the worker that `--spawn` starts."""
    line = re.compile(r"worker (\d+)\n")
    await eventually(lambda: line.search(log_text(shard)) is not None, "the worker's PID is logged", SECONDS)
    return int(line.findall(log_text(shard))[0])


async def get(spec: ShardSpec, path: str) -> Any:
    def send_request() -> Any:
        url = f"http://{spec.address}:{spec.port}{path}"
        with urllib.request.urlopen(url, timeout=SECONDS) as response:
            return json.load(response)

    return await asyncio.to_thread(send_request)


async def post(spec: ShardSpec, path: str) -> int:
    """Return the HTTP status, or 0 if the engine exits without responding."""

    def send_request() -> int:
        request = urllib.request.Request(f"http://{spec.address}:{spec.port}{path}", method="POST", data=b"")
        try:
            with urllib.request.urlopen(request, timeout=SECONDS) as response:
                return int(response.status)
        except urllib.error.HTTPError as error:
            return error.code
        except OSError:
            return 0

    return await asyncio.to_thread(send_request)


def _wait_gone(process: ProcessId) -> None:
    wait_until(lambda: not is_running(process), f"{process} ends", SECONDS)


def kill_shards(root: Path) -> None:
    """Kill every engine under `root` and wait for its shim to exit."""
    for path in root.iterdir() if root.exists() else []:
        directory = ShardDir(path)
        shim = find_shim(directory, None)
        with suppress(DocumentError):
            kill_by_token(directory.spec()[1])
        if shim is not None:
            _wait_gone(shim)
