"""Setup functions that change how an emulated engine loads its model checkpoint."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from akv_client.identity.snapshot import FileSnapshot

OTHER_WEIGHTS = 1


def _replace_checkpoint(snapshot: FileSnapshot) -> None:
    [path] = snapshot.paths
    data = bytearray(path.read_bytes())
    data[-6] = OTHER_WEIGHTS  # The file ends with the version and a bfloat16.
    status = path.stat()
    path.write_bytes(data)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def _before(method: str, action: Callable[[FileSnapshot], None]) -> None:
    original = getattr(FileSnapshot, method)

    def act_and_call(snapshot: FileSnapshot) -> Any:
        action(snapshot)
        return original(snapshot)

    patch.object(FileSnapshot, method, act_and_call).start()


def replace_during_the_load() -> None:
    _before("confirm", _replace_checkpoint)


def replace_before_the_hash() -> None:
    _before("digest", _replace_checkpoint)


def load_outside_the_parameters() -> None:
    """Keep the model's version in a non-persistent buffer, beside scratch memory that differs by engine."""
    import torch  # noqa: PLC0415 - only the engine's environment has it

    from bench.vllm.emulated.model import Model  # noqa: PLC0415

    create = Model.__init__

    def create_with_buffers(model: Model, vllm_config: Any) -> None:
        create(model, vllm_config)
        version = model.version.data
        del model.version
        model.register_buffer("version", version, persistent=False)
        model.register_buffer("scratch", torch.tensor(list(os.urandom(8))), persistent=False)

    patch.object(Model, "__init__", create_with_buffers).start()
    # The samples would cover all of this tiny checkpoint, but cover almost none of a real checkpoint.
    patch("akv_client.identity.snapshot._SAMPLE_BYTES", 0).start()
