"""Servers that run vLLM's GPU model runner on CPU, in Triton's interpreter."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from bench.vllm.server import ENGINE_PYTHON, VllmServer
from tests.support.engine_testbed import assert_no_exception
from tests.support.paths import REPO_ROOT
from tests.support.vllm_testbed import VllmTestbed

TRITON = ENGINE_PYTHON.parents[1] / "triton"
GPU_RUNNER: dict[str, Any] = {
    "environment": {
        "PYTHONPATH": f"{TRITON}:{REPO_ROOT}",
        "TRITON_INTERPRET": 1,
        "VLLM_CPU_SIM_MULTI_NUMA": 0,  # Unless it is set, each data parallel rank needs its own NUMA node.
    },
    "forked": False,
    "kernel_config": {"enable_jit_warmup": False},
    "max_num_seqs": 32,
}


@contextmanager
def start_engine(
    testbed: VllmTestbed, name: str, model: str, options: dict[str, object] | None = None, **flags: Any
) -> Iterator[VllmServer]:
    with testbed.connector_server(name, model, options, **GPU_RUNNER, **flags) as server:
        yield server.wait_ready()
        assert_no_exception(server.read_log())
