"""Warms a cache with `vllm run-batch` and moves it to another machine, as docs/guide/storage.md describes."""

import json
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from bench.vllm.server import CPU_ENVIRONMENT, ENGINE_PYTHON, VllmProcess, connector_config
from tests.support.akv_command import processes_using
from tests.support.gateway_proxy import slow_gateway
from tests.support.procs import Program, python_module, wait_until

START_TIMEOUT = 900
PROMPTS = 12
PROMPT_TOKENS = 800
STORED_TOKENS = 768
SALT = "acme:0123"
ON_OTHER_HOST = ("unshare", "--uts", "sh", "-ec", 'hostname other; exec "$@"', "host")


@pytest.mark.root
def test_batch_warms_a_cache_that_another_machine_serves(models: Path, short_path: Path) -> None:
    source = short_path / "warm"
    drive = short_path / "nvme"
    drive.mkdir()
    generator = random.Random(1)
    prompts = [generator.choices(range(512), k=PROMPT_TOKENS) for _ in range(PROMPTS)]
    # With one output token, the step that computes the last prompts is also the batch's last step.
    requests = (
        {
            "custom_id": str(number),
            "method": "POST",
            "url": "/v1/completions",
            "body": {"model": "m", "prompt": prompt, "max_tokens": 1, "temperature": 0, "cache_salt": SALT},
        }
        for number, prompt in enumerate(prompts)
    )
    (short_path / "prompts.jsonl").write_text("\n".join(map(json.dumps, requests)))
    vllm = ENGINE_PYTHON.with_name("vllm")
    flags = ["--served-model-name=m", f"--tokenizer={models / 'tokenizer'}", "--dtype=float32"]
    flags += ["--enforce-eager", "--max-model-len=1024", f"--kv-cache-memory-bytes={16 << 20}"]
    variables = CPU_ENVIRONMENT | {"XDG_CACHE_HOME": str(short_path / "cache")}

    files = ("-i", short_path / "prompts.jsonl", "-o", short_path / "replies.jsonl")
    warm = ("run", "--dir", source, "--capacity=128M")
    run_batch = (vllm, "run-batch", *files, "--model", models / "llama", *flags)
    with slow_gateway(source) as slow:
        connector = json.dumps(connector_config(hash_timeout=600, namespace="chat", tenants="acme", **slow))
        command = python_module("akv.cli", *warm, *run_batch, "--kv-transfer-config", connector)
        with Program(command, env=os.environ | variables) as batch:
            assert batch.wait_exit(START_TIMEOUT) == 0, batch.tail()
    copy = ("flock", source / "serve.lock", "cp", source / "akv.card", drive)
    subprocess.run(copy, check=True, timeout=START_TIMEOUT)
    shutil.rmtree(source)
    lines = map(json.loads, (short_path / "replies.jsonl").read_text().splitlines())
    replies = {int(line["custom_id"]): line["response"]["body"]["choices"][0]["text"] for line in lines}

    model = shutil.copytree(models / "llama", short_path / "model")
    # A tiny model is recomputed faster than it is loaded.
    options = ("-o", "always_load=true", "-o", "namespace=chat", "-o", "tenants=acme")
    serve = ("run", "--dir", short_path / "other", "--drive", drive, *options)
    command = python_module("akv.cli", *serve, vllm, "serve", model, *flags, "--enable-prompt-tokens-details")
    environment = ("/usr/bin/env", *(f"{name}={value}" for name, value in variables.items()))
    with VllmProcess("other", [*environment, *ON_OTHER_HOST, *command], short_path) as server:
        server.wait_ready()
        assert server.complete(prompts[0], max_tokens=1).cached_tokens == 0
        assert server.complete(prompts[0], max_tokens=1, cache_salt="acme:4567").cached_tokens == 0
        completions = [server.complete(prompt, max_tokens=1, cache_salt=SALT) for prompt in prompts]
    wait_until(lambda: not processes_using(short_path), "the server to stop")
    assert [completion.cached_tokens for completion in completions] == [STORED_TOKENS] * PROMPTS
    assert [completion.text for completion in completions] == [replies[number] for number in range(PROMPTS)]
