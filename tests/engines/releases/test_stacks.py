"""The commands of the recipes in deploy/kubernetes, on each stack's vLLM release and real gateways."""

import json
import os
import random
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from akv.cli.local import LocalCluster
from akv.cli.local.process import Process, wait_until
from bench.vllm.ports import HOST, server_port
from bench.vllm.server import CPU_ENVIRONMENT, ENGINE_PYTHON, SMOLLM2, VllmProcess
from tests.support.akv_command import START_TIMEOUT, run_verify, start_akv
from tests.support.engine_prompts import TOKENS
from tests.support.procs import START
from tests.support.stack_recipes import CLIENT_FOLDER, PODS, Spec, dynamo_pod, variables, vllm_release
from tests.support.vllm_testbed import SERVER_ENVIRONMENT

ENGINES = ENGINE_PYTHON.parents[1]
# The device holds 2,048 tokens.
CPU_FLAGS = ("--dtype=float32", "--enforce-eager", "--max-model-len=1024", "--kv-cache-memory-bytes=2097152")


@pytest.fixture
def model(models: Path, tmp_path: Path) -> Path:
    """A tiny model with its tokenizer in the same folder."""
    for source in ("tokenizer", "llama"):
        shutil.copytree(models / source, tmp_path / "model", dirs_exist_ok=True)
    (tmp_path / "model/chat_template.jinja").write_text("{{ '<7>' }}")
    return tmp_path / "model"


@pytest.fixture
def socket(short_path: Path) -> Iterator[Path]:
    """The socket of an `akv serve`."""
    with start_akv("serve", "--dir", short_path / "akv", "--capacity", "256M") as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        yield short_path / "akv/gateway.sock"


def with_variables(environment: dict[str, Any], *command: object) -> list[object]:
    return ["/usr/bin/env", *(f"{name}={value}" for name, value in environment.items()), *command]


def prepare(pod: Spec, directory: Path, model: Path, socket: Path, **stack_variables: object) -> list[object]:
    """Run a pod's init container, and return the engine's command with this host's paths."""
    client = directory / "client"

    def localize(text: str) -> str:
        text = text.replace("tcp://*:5557", f"ipc://{directory}/events")
        return text.replace(CLIENT_FOLDER, str(client)).replace(SMOLLM2, str(model))

    [init] = pod["initContainers"]
    subprocess.run([sys.executable, *init["command"][1:-1], client], check=True, timeout=START_TIMEOUT)
    [engine] = pod["containers"]
    own = {name: localize(value) for name, value in variables(engine).items()}
    # The newest release has no folder there, and comes from the environment itself.
    paths = [own.get("PYTHONPATH"), f"{ENGINES}/releases/{vllm_release(engine)}", f"{ENGINES}/dynamo"]
    assert (ENGINES / "dynamo").exists(), "run tools/setup-engines --releases"
    environment = {
        **CPU_ENVIRONMENT,
        **SERVER_ENVIRONMENT,
        **own,
        **stack_variables,
        "AKV_GATEWAY_SOCKET": socket,
        "PATH": f"{ENGINES}/bin:{os.environ['PATH']}",
        "PYTHONPATH": ":".join(filter(None, paths)),
    }
    command = map(localize, [*engine["command"], *engine.get("args", ())])
    return with_variables(environment, *command, *CPU_FLAGS)


def verify(server: VllmProcess, pod: Spec) -> None:
    """Repeat `akv verify`, because with the default timeouts a busy machine may lose any single hit."""

    def passes() -> bool:
        passed, causes = run_verify(server.url, "--max-context", 2 * TOKENS)
        assert "outputs" not in causes
        return passed == {"connection", "source", "outputs"}

    assert f"version {vllm_release(pod['containers'][0])}" in server.wait_ready().read_log()
    wait_until(passes, "akv verify to see its restores", processes=[server])


@pytest.mark.parametrize("stack", ["kserve", "llm-d", "production-stack"])
def test_engine_passes_verify(stack: str, socket: Path, model: Path, tmp_path: Path) -> None:
    pod = PODS[stack]()
    with VllmProcess(stack, prepare(pod, tmp_path, model, socket), tmp_path) as server:
        verify(server, pod)


def test_leader_and_worker_pass_verify_with_shared_cards(model: Path, tmp_path: Path) -> None:
    pod = PODS["leaderworkerset"]()
    group = {"LWS_GROUP_SIZE": 2, "LWS_LEADER_ADDRESS": HOST}
    port = f"--master-port={server_port()}"

    def member(index: int) -> VllmProcess:
        socket = cluster.gateways[index].socket
        command = prepare(pod, tmp_path / str(index), model, socket, LWS_WORKER_INDEX=index, **group)
        return VllmProcess(f"member{index}", [*command, port], tmp_path)

    with LocalCluster(cards=2, gateways=2) as cluster, member(1), member(0) as leader:
        verify(leader, pod)


def test_dynamos_router_credits_a_prompt_that_only_akv_has(
    socket: Path, short_path: Path, model: Path, tmp_path: Path
) -> None:
    port = server_port()
    listeners = ("HTTP", "TCP_RPC", "TCP_RESPONSE_STREAM", "EVENT_PLANE")
    graph: dict[str, Any] = {f"DYN_{listener}_HOST": HOST for listener in listeners}
    graph |= {"DYN_DISCOVERY_BACKEND": "file", "DYN_FILE_KV": tmp_path / "discovery"}
    settings = variables(dynamo_pod("frontend")["containers"][0])
    environment = {**graph, **settings, "PYTHONPATH": ENGINES / "dynamo"}
    frontend_command = with_variables(
        environment, ENGINE_PYTHON, "-m", "dynamo.frontend", "--http-port", port
    )
    generator = random.Random(0)

    def new_prompt() -> list[int]:
        return generator.choices(range(3, 512), k=TOKENS + 1)

    def complete(prompt: list[int]) -> Any:
        body = {"model": str(model), "prompt": prompt, "max_tokens": 8, "temperature": 0}
        data = json.dumps(body | {"nvext": {"extra_fields": ["timing"]}}).encode()
        request = urllib.request.Request(
            f"http://{HOST}:{port}/v1/completions", data, {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=START_TIMEOUT) as response:
            return json.load(response)

    def serves() -> bool:
        try:
            return bool(complete(new_prompt()))
        except OSError:
            return False

    def credits_and_restores() -> bool:
        prompt = new_prompt()
        first = complete(prompt)
        for _ in range(8):  # These overflow the device.
            complete(new_prompt())
        second = complete(prompt)
        assert second["choices"][0]["text"] == first["choices"][0]["text"]
        is_restored = second["usage"]["prompt_tokens_details"]["cached_tokens"] == TOKENS
        weight = float(settings["DYN_ROUTER_DISK_CACHE_HIT_WEIGHT"])
        is_credited = second["nvext"]["timing"]["kv_hit_rate"] == pytest.approx(weight, abs=0.1)
        return bool(is_restored and is_credited)

    command = prepare(dynamo_pod(), short_path, model, socket, **graph)
    with (
        Process("worker", [*command, "--block-size=32"], tmp_path / "worker.log") as worker,
        Process("frontend", frontend_command, tmp_path / "frontend.log") as frontend,
    ):
        wait_until(serves, "Dynamo to start", 2 * START_TIMEOUT, [worker, frontend], every=1)
        wait_until(credits_and_restores, "the router to predict a restore", processes=[worker, frontend])
