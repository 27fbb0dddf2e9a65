"""Runs an engine with a fault, which its forked processes inherit. Runs in the engines' environment.

The arguments are a function of this module, and the engine's module with its arguments.
"""

import runpy
import shutil
import sys
import time
from pathlib import Path
from unittest.mock import patch

from akv_client.identity.snapshot import FileSnapshot

RELEASE_FILE = "release"
HASH_MARKER = "a hash of the checkpoint begins"
_MAX_HOLD_SECONDS = 600


def hold_hashes() -> None:
    """Delay the checkpoint's hash, as a slow disk would, until `RELEASE_FILE` exists beside its directory.

    Each hash prints `HASH_MARKER` when it begins.
    """
    digest = FileSnapshot.digest

    def delayed(snapshot: FileSnapshot) -> bytes | None:
        deadline = time.monotonic() + _MAX_HOLD_SECONDS
        for path in snapshot.paths:
            if path.name != "model.safetensors":
                continue
            print(HASH_MARKER, flush=True)
            while not (path.parents[1] / RELEASE_FILE).exists():
                assert time.monotonic() < deadline, "the test has not released the hash"
                time.sleep(0.05)  # `wait_until` cannot be imported in the engines' environment.
        return digest(snapshot)

    patch.object(FileSnapshot, "digest", delayed).start()


def miss_sglang_updates() -> None:
    """The SGLang backend assumes that no request to the scheduler changes the weights."""
    patch("akv_client.sglang.weights.may_change_weights", return_value=False).start()


def confuse_sglang_adapters() -> None:
    """The SGLang backend gives every adapter the same identity."""
    patch("akv_client.sglang.weights.freeze_adapter", return_value=b"").start()


def other_files_on_second_rank() -> None:
    """Let SGLang's second rank load a checkpoint that differs in one bit, as on a node with other files."""
    from sglang.srt.model_loader.loader import DefaultModelLoader  # noqa: PLC0415 - only for SGLang
    from torch import distributed  # noqa: PLC0415 - slow

    def locate(_loader: object, model: str, _revision: object) -> str:
        if distributed.get_rank() == 0:
            return model
        file = Path(shutil.copytree(model, f"{model}-other")) / "model.safetensors"
        content = bytearray(file.read_bytes())
        content[-4] ^= 1
        file.write_bytes(content)
        return str(file.parent)

    patch.object(DefaultModelLoader, "_maybe_download_from_modelscope", locate).start()


def hide_sglang_weights() -> None:
    """Move a layer's weights out of its parameters, as some kernels do."""
    from sglang.srt.model_executor.model_runner import ModelRunner  # noqa: PLC0415 - only for SGLang

    load = ModelRunner.load_model

    def load_and_hide(runner: ModelRunner) -> None:
        load(runner)
        layer = runner.model.model.layers[0].mlp.down_proj
        weight = layer.weight.data
        del layer.weight
        layer.weight = weight

    patch.object(ModelRunner, "load_model", load_and_hide).start()


if __name__ == "__main__":
    fault, *sys.argv = sys.argv[1:]
    globals()[fault]()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
