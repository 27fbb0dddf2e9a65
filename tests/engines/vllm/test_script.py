"""`akv run python job.py` with the line that docs/guide/vllm.md gives for `LLM`."""

import fcntl
import os
import shutil
from pathlib import Path

import pytest
from akv_client.attach.launcher import LLM_ARGUMENT

from bench.vllm.server import CPU_ENVIRONMENT, ENGINE_PYTHON
from tests.support.akv_command import processes_using
from tests.support.procs import START, Program, python_module, wait_until
from tests.support.runbook import read_section

START_TIMEOUT = 900
# The script exits right after its reply, without waiting for the stores.
JOB = f"""
import sys
from vllm import LLM, SamplingParams

if __name__ == "__main__":
    llm = LLM(
        sys.argv[1],
        {LLM_ARGUMENT},
        skip_tokenizer_init=True,
        enforce_eager=True,
        dtype="float32",
        max_model_len=1024,
        kv_cache_memory_bytes=16 << 20,
    )
    prompt = {{"prompt_token_ids": [number % 100 for number in range(800)]}}
    [reply] = llm.generate(prompt, SamplingParams(temperature=0, max_tokens=1, ignore_eos=True))
    print("result:", reply.num_cached_tokens, *reply.outputs[0].token_ids)
"""


def test_page_has_the_line_that_akv_run_prints() -> None:
    assert LLM_ARGUMENT in read_section("Use `LLM` in a script or a notebook", "guide/vllm.md")


@pytest.mark.parametrize("multiprocessing", ["1", "0"], ids=["engine process", "one process"])
def test_second_run_of_a_script_restores_its_prompt(
    models: Path, short_path: Path, multiprocessing: str
) -> None:
    (short_path / "job.py").write_text(JOB)
    model = shutil.copytree(models / "llama", short_path / "model")
    cache = ("--dir", short_path, "--drive", short_path, "--capacity=64M")
    command = python_module("akv.cli", "run", *cache, ENGINE_PYTHON, short_path / "job.py", model)
    environment = os.environ | CPU_ENVIRONMENT | {"VLLM_ENABLE_V1_MULTIPROCESSING": multiprocessing}

    def read_result(job: Program) -> list[int]:
        assert job.wait_exit(START_TIMEOUT) == 0, job.tail()
        assert "requests bypass the cache" not in job.read_log()
        assert "interpreter shutdown" not in job.read_log()
        wait_until(lambda: not processes_using(short_path), "the server to stop")
        return [int(word) for word in job.wait_line("result:", after=START).split()[1:]]

    # The lock delays the hash, as the size of a real checkpoint does.
    lock = os.open(model, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    with Program(command, env=environment) as first:
        first.wait_line("for the checkpoint's hash", START_TIMEOUT, after=START)
        os.close(lock)
        cached, *reply = read_result(first)
    assert cached == 0
    with Program(command, env=environment) as second:
        assert read_result(second) == [768, *reply]
        second.wait_line("akv: restored 768 tokens, saved about", after=START)
