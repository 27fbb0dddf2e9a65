"""Recipes for installing and running the supported engines."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Variant:
    """Extra pip arguments and environment variables for a build variant such as "cuda"."""

    pip_arguments: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class EngineRecipe:
    """Installation recipe for one engine. `settings.EngineSettings` documents the fields."""

    name: str
    package: str
    requirement: str
    command: tuple[str, ...]
    probe: tuple[str, ...]
    pip_arguments: tuple[str, ...] = ()
    requirements: str = ""
    variants: Mapping[str, Variant] = field(default_factory=dict)

    def select_variant(self, requested: str, *, has_cuda: bool) -> str | None:
        """Select the requested variant, or a default for the node's hardware.

        Returns:
            The variant name (empty for an engine without variants), or None if it is unavailable.
        """
        if not self.variants:
            return ""
        choice = requested or ("cuda" if has_cuda and "cuda" in self.variants else "cpu")
        return choice if choice in self.variants else None

    def expand(self, arguments: Sequence[str], version: str, environment: Path) -> tuple[str, ...]:
        """Substitute `{version}` and `{env}` in each argument."""
        return tuple(
            arg.replace("{version}", version).replace("{env}", str(environment)) for arg in arguments
        )


BUILT_IN: Mapping[str, EngineRecipe] = {
    kind.name: kind
    for kind in (
        EngineRecipe(
            name="vllm",
            package="vllm",
            requirement="vllm=={version}",
            command=("{env}/bin/vllm", "serve"),
            probe=("{env}/bin/python", "-c", "import vllm"),
            variants={"cuda": Variant()},
        ),
        EngineRecipe(
            name="sglang",
            package="sglang",
            requirement="sglang[all]=={version}",
            command=("{env}/bin/python", "-m", "sglang.launch_server"),
            probe=("{env}/bin/python", "-c", "import sglang"),
            variants={"cuda": Variant()},
        ),
        EngineRecipe(
            name="llamacpp",
            package="llama-cpp-python",
            requirement="llama-cpp-python[server]=={version}",
            command=("{env}/bin/python", "-m", "llama_cpp.server"),
            probe=("{env}/bin/python", "-c", "import llama_cpp.server"),
            variants={"cpu": Variant(), "cuda": Variant(environment={"CMAKE_ARGS": "-DGGML_CUDA=on"})},
        ),
    )
}
