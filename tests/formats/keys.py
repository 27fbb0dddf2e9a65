"""The keys that each connector derives for fixed settings, files and requests.

The engines are not installed beside these tests, so the connectors run on the stand-ins of `key_scenarios`.
"""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

from akv_client.identity.keys import SGLANG_KEY_VERSION, VLLM_KEY_VERSION

from tests.formats.recording import Format, Recording
from tests.support.paths import REPO_ROOT
from tests.support.procs import DEFAULT_TIMEOUT

_FILES = {
    "model/config.json": '{"hidden_size": 128, "_name_or_path": "ignored"}',
    "model/model.safetensors": "weights",
    "model/tokenizer.json": "{}",
    "packages/helper.py": "SCALE = 1",
    "packages/plugin.py": "import helper",
    "packages/plugin-1.dist-info/METADATA": "Name: plugin\nVersion: 1\n",
    "packages/plugin-1.dist-info/entry_points.txt": (
        "[vllm.general_plugins]\nplugin = plugin:install\n[sglang.srt.plugins]\nplugin = plugin:install\n"
    ),
    "packages/transformers-1.dist-info/METADATA": "Name: transformers\nVersion: 1\n",
    **{
        f"packages/{package}/{file}": package
        for package in ("sgl_kernel", "sglang", "transformers", "vllm")
        for file in ("__init__.py", "kernels/attention.cu", "kernels/library.so", "tuning.json")
    },
}


def _record(engine: str, directory: Path) -> Recording:
    for name, text in _FILES.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    command = [sys.executable, "-m", f"tests.formats.key_scenarios.{engine}_keys", str(directory)]
    return {"exact": json.loads(subprocess.check_output(command, cwd=REPO_ROOT, timeout=DEFAULT_TIMEOUT))}


FORMATS = tuple(
    Format(
        f"keys-{engine}",
        str(version),
        f"{engine.upper()}_KEY_VERSION in akv_client/identity/keys.py",
        partial(_record, engine),
    )
    for engine, version in (("vllm", VLLM_KEY_VERSION), ("sglang", SGLANG_KEY_VERSION))
)
