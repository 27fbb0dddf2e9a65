"""The storage pod's preStop hooks, run as plain processes. These tests need only Helm."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from akv.cli.local.process import wait_until
from tests.support.k8s.release import render

StartHook = Callable[[str], subprocess.Popen[bytes]]
# Far below the drain's 3,600 s.
EXIT_SECONDS = 120


def pod(drain_seconds: int) -> Any:
    manifests = render("storage-only", f"storage.drainSeconds={drain_seconds}")
    return manifests["StatefulSet/akv-storage"]["spec"]["template"]["spec"]


@pytest.fixture
def start_hook(tmp_path: Path) -> Iterator[StartHook]:
    """Start a container's hook. Its clustercli writes the arguments to `drain`, and never ends."""
    hooks = {c["name"]: c["lifecycle"]["preStop"]["exec"]["command"] for c in pod(3600)["containers"]}
    for name in ("draining", "waiting"):
        (tmp_path / name).mkdir()
    program = tmp_path / "clustercli"
    program.write_text('#!/bin/sh\necho "$@" >new && mv new drain && exec /bin/sleep 3600\n')
    program.chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    started: list[subprocess.Popen[bytes]] = []

    def start(container: str) -> subprocess.Popen[bytes]:
        command = [word.replace("/run/prestop", ".") for word in hooks[container]]
        started.append(subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True))
        return started[-1]

    yield start
    for process in started:
        if process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def test_the_other_containers_run_until_the_drain_ends(start_hook: StartHook, tmp_path: Path) -> None:
    cluster = start_hook("cluster")
    others = [start_hook(name) for name in ("cards", "exporter")]
    wait_until((tmp_path / "drain").exists, "the drain")
    assert (tmp_path / "drain").read_text() == "drain_host --seconds 3600\n"
    programs = [Path(f"/proc/{hook.pid}/comm") for hook in others]
    wait_until(lambda: all(name.read_text() == "flock\n" for name in programs), "the hooks to wait")
    assert all(hook.poll() is None for hook in others)
    os.killpg(cluster.pid, signal.SIGKILL)
    assert all(hook.wait(EXIT_SECONDS) == 0 for hook in others)


@pytest.mark.parametrize("container", ["cluster", "cards"])
def test_a_container_that_stops_alone_does_not_wait(
    start_hook: StartHook, tmp_path: Path, container: str
) -> None:
    (tmp_path / "sleep").symlink_to("/bin/true")
    assert start_hook(container).wait(EXIT_SECONDS) == 0
    assert not (tmp_path / "drain").exists()


@pytest.mark.parametrize(("drain_seconds", "grace_seconds"), [(0, 120), (120, 270)])
def test_the_grace_period_follows_the_drain(drain_seconds: int, grace_seconds: int) -> None:
    spec = pod(drain_seconds)
    assert spec["terminationGracePeriodSeconds"] == grace_seconds
    for container in spec["containers"]:
        mounts = {mount["name"] for mount in container["volumeMounts"]}
        assert ("lifecycle" in container) == bool(drain_seconds)
        assert {"draining", "waiting"} <= mounts
        assert ("admin" in mounts) == (container["name"] == "cluster")
