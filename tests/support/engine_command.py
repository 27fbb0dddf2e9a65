"""Command lines for the engines' environment, which the test process cannot import."""

import os

from bench.vllm.ports import HOST
from bench.vllm.server import ENGINE_PYTHON
from tests.support.paths import REPO_ROOT

_ENVIRONMENT = {
    "DO_NOT_TRACK": 1,
    "GLOO_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": 1,
    "PATH": f"{ENGINE_PYTHON.parent}:{os.environ['PATH']}",
    "PYTHONDONTWRITEBYTECODE": "",
    "PYTHONPATH": REPO_ROOT,
    "SGLANG_HOST_IP": HOST,
    "TORCHDYNAMO_DISABLE": 1,
    "TORCH_EXTENSIONS_DIR": REPO_ROOT / "build/engines/torch-extensions",  # SGLang compiles its page hash.
}


def engine_command(module: str, *arguments: object, **environment: object) -> list[str]:
    variables = [f"{name}={value}" for name, value in (_ENVIRONMENT | environment).items()]
    return ["/usr/bin/env", *variables, str(ENGINE_PYTHON), "-m", module, *map(str, arguments)]
