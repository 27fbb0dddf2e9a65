"""Reads `architectures.yaml`, and describes the engine that runs an architecture."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from bench.vllm.emulated.config import EngineConfig
from bench.vllm.emulated.layouts import Depth, Layout

FILE = Path(__file__).with_suffix(".yaml")
_FLAGS = {
    "dtype": "bfloat16",
    "max_model_len": 16384,
    "max_num_seqs": 8,
    "max_num_batched_tokens": 2048,
}
_OWN_KEYS = (
    "models",
    "inside",
    "standalone",
    "like",
    "text_only",
    "mocks",
    "answers",
    "ranks",
    "flags",
    "vllm_refuses",
    "not_built",
)


@dataclass(frozen=True, eq=False)
class Architecture:
    """An entry of `architectures.yaml`, whose header describes the fields."""

    name: str
    hf_config: Mapping[str, Any]
    models: str
    inside: str | None = None
    standalone: bool = False
    like: str | None = None
    text_only: bool = False
    mocks: Sequence[str] = ()
    answers: Mapping[str, object] = field(default_factory=dict)
    ranks: Sequence[int] = (1, 2)
    flags: Mapping[str, Any] = field(default_factory=dict)
    vllm_refuses: bool = False
    not_built: str | None = None

    @property
    def outer_class(self) -> str:
        """The architecture that vLLM must choose for this entry."""
        return self.inside or self.name

    def engine(
        self, ranks: int, blocks: int, connector: Mapping[str, object] | None, depth: Depth
    ) -> EngineConfig:
        layout = Layout({"architectures": [self.outer_class], **self.hf_config}, depth=depth)
        flags = self.engine_flags(ranks) | {"language_model_only": True}
        return EngineConfig(layout, blocks, connector, flags)

    def engine_flags(self, ranks: int) -> dict[str, Any]:
        return {**_FLAGS, **self.flags, "tensor_parallel_size": ranks}


def read_architectures() -> dict[str, Architecture]:
    entries = yaml.safe_load(FILE.read_text())["architectures"]
    architectures = {}
    for name, entry in entries.items():
        own = {key: value for key, value in entry.items() if key in _OWN_KEYS}
        hf_config = {key: value for key, value in entry.items() if key not in _OWN_KEYS}
        architectures[name] = Architecture(name, hf_config, **own)
    return architectures
