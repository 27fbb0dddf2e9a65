"""The recipes in deploy/kubernetes agree with the client. tests/engines/releases runs them."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from akv_client._version import RELEASE
from akv_client.attach.engines import attach
from akv_client.attach.folder import PROGRAM
from akv_client.compat.releases import is_accepted

from bench.vllm.server import SMOLLM2
from tests.support.stack_recipes import CLIENT_FOLDER, PODS, Spec, variables, vllm_release

pytestmark = pytest.mark.parametrize("stack", PODS)


def volume_at(pod: Spec, container: Spec, path: str) -> Spec:
    [name] = [mount["name"] for mount in container["volumeMounts"] if mount["mountPath"] == path]
    [volume] = [volume for volume in pod["volumes"] if volume["name"] == name]
    return dict(volume)


def started_command(engine: Spec, directory: Path) -> list[str]:
    """Return the words that reach `vllm` or `akv-run`, after any shell has expanded the command."""
    for name in ("vllm", PROGRAM):
        (directory / name).write_text(f'#!/bin/sh\nprintf "%s\\n" {name} "$@"\n')
        (directory / name).chmod(0o755)
    command = [word.replace(CLIENT_FOLDER, str(directory)) for word in engine["command"]]
    environment = variables(engine) | {"PATH": f"{directory}:{os.defpath}"}
    output = subprocess.check_output(
        [*command, *engine.get("args", ())], env=environment, text=True, timeout=60
    )
    return output.splitlines()


def test_engine_has_the_socket_and_the_client(stack: str) -> None:
    pod = PODS[stack]()
    [init] = pod["initContainers"]
    [engine] = pod["containers"]
    assert volume_at(pod, engine, "/run/akv")["hostPath"]["path"] == "/run/akv-node/akv/akv/socket"
    assert volume_at(pod, engine, CLIENT_FOLDER) == volume_at(pod, init, init["command"][-1])
    assert init["image"].endswith(f"/akv:{RELEASE}")


def test_containers_have_memory_limits(stack: str) -> None:
    pod = PODS[stack]()
    for container in (*pod["initContainers"], *pod["containers"]):
        assert container["resources"]["limits"]["memory"]


def test_supported_vllm_gets_the_launchers_flags(stack: str, tmp_path: Path) -> None:
    [engine] = PODS[stack]()["containers"]
    assert is_accepted("vLLM", vllm_release(engine))
    command = started_command(engine, tmp_path)
    assert SMOLLM2 in command
    if command[0] == PROGRAM:
        command = attach(command[1:], {}, version=vllm_release(engine))
    else:
        assert variables(engine)["PYTHONPATH"] == CLIENT_FOLDER
    assert attach(command, {}) == command
    *_, flag, expected = attach(["vllm", "serve"], {})
    config = json.loads(command[command.index(flag) + 1])
    assert {"kv_connector_extra_config": {}} | config == json.loads(expected)
