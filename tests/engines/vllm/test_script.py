"""`akv run python job.py` with the line that docs/get-started/containers-and-jobs.md gives for `LLM`."""

import os
import subprocess
from pathlib import Path

import pytest
from akv_client.attach.launcher import LLM_ARGUMENT

from bench.vllm.server import CPU_ENVIRONMENT, ENGINE_PYTHON
from tests.support.akv_command import processes_using
from tests.support.guide import PAGES
from tests.support.procs import python_module, wait_until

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
    print("result", reply.num_cached_tokens, *reply.outputs[0].token_ids)
"""


def test_page_has_the_line_that_akv_run_prints() -> None:
    assert LLM_ARGUMENT in (PAGES / "containers-and-jobs.md").read_text()


@pytest.mark.nightly
@pytest.mark.parametrize("multiprocessing", ["1", "0"], ids=["engine process", "one process"])
def test_second_run_of_a_script_restores_its_prompt(
    models: Path, short_path: Path, multiprocessing: str
) -> None:
    (short_path / "job.py").write_text(JOB)
    cache = ("--dir", short_path, "--drive", short_path, "--capacity=64M")
    command = python_module("akv.cli", "run", *cache, ENGINE_PYTHON, short_path / "job.py", models / "llama")
    environment = os.environ | CPU_ENVIRONMENT | {"VLLM_ENABLE_V1_MULTIPROCESSING": multiprocessing}

    def run_job() -> list[int]:
        job = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=900, check=False
        )
        print(job.stdout, job.stderr)
        assert job.returncode == 0
        wait_until(lambda: not processes_using(short_path), "the server to stop")
        [line] = [line for line in job.stdout.splitlines() if line.startswith("result")]
        return [int(word) for word in line.split()[1:]]

    cached, *reply = run_job()
    assert cached == 0
    assert run_job() == [768, *reply]
