"""Recipes for installing and running the supported engines."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from pydantic import Field

from controlplane.base.config.settings import Section

# The newest minor version of Python 3 for which a package has a build.
NEWEST_PYTHON = {"vllm": 14, "sglang": 13}
_OLDEST_PYTHON = 10
_SYSTEM_PROGRAMS = "/usr/local/bin:/usr/bin"


class Variant(Section):
    """Build options for one variant of an engine."""

    pip_arguments: list[str] = Field(default=[], description="Extra arguments for `pip wheel`.")
    environment: dict[str, str] = Field(default={}, description="Environment variables for `pip wheel`.")


class EngineRecipe(Section):
    """Recipe for an engine. `{version}` and `{env}` (its virtual environment) are substituted."""

    package: str = Field(description="Distribution whose installed version is verified.")
    requirement: str = Field(description="pip requirement, such as `mine=={version}`.")
    command: list[str] = Field(
        min_length=1, description="Command that runs the engine. The profile's arguments are appended."
    )
    probe: list[str] = Field(min_length=1, description="Command that must exit with 0 after installation.")
    pip_arguments: list[str] = Field(default=[], description="Extra arguments for `pip wheel`.")
    requirements: str = Field(
        default="", description="Path of a hash-pinned requirements file that replaces `requirement`."
    )
    variants: dict[str, Variant] = Field(
        default={}, description="Build variants by name, such as `cpu` and `cuda`."
    )

    def select_variant(self, requested: str, *, has_cuda: bool) -> str | None:
        """Select the requested variant, or a default for the node's hardware.

        Returns:
            The variant name (empty for an engine without variants), or None if it is unavailable.
        """
        if not self.variants:
            return ""
        choice = requested or ("cuda" if has_cuda and "cuda" in self.variants else "cpu")
        return choice if choice in self.variants else None

    def select_python(self) -> str:
        """Return the agent's own interpreter, or an older one of the system if the engine needs that."""
        newest = NEWEST_PYTHON.get(self.package, sys.version_info.minor)
        if newest < sys.version_info.minor:
            for minor in range(newest, _OLDEST_PYTHON - 1, -1):
                if python := shutil.which(f"python3.{minor}", path=_SYSTEM_PROGRAMS):
                    return python
        # A later release of the engine may support this version. If it does not, pip says so.
        return sys.executable

    def expand(self, arguments: Sequence[str], version: str, environment: Path) -> tuple[str, ...]:
        """Substitute `{version}` and `{env}` in each argument."""
        return tuple(
            arg.replace("{version}", version).replace("{env}", str(environment)) for arg in arguments
        )


BUILT_IN: Mapping[str, EngineRecipe] = {
    "vllm": EngineRecipe(
        package="vllm",
        requirement="vllm=={version}",
        command=["{env}/bin/vllm", "serve"],
        probe=["{env}/bin/python", "-c", "import vllm"],
        variants={"cuda": Variant()},
    ),
    "sglang": EngineRecipe(
        package="sglang",
        requirement="sglang[all]=={version}",
        command=["{env}/bin/python", "-m", "sglang.launch_server"],
        probe=["{env}/bin/python", "-c", "import sglang"],
        variants={"cuda": Variant()},
    ),
    "llamacpp": EngineRecipe(
        package="llama-cpp-python",
        requirement="llama-cpp-python[server]=={version}",
        command=["{env}/bin/python", "-m", "llama_cpp.server"],
        probe=["{env}/bin/python", "-c", "import llama_cpp.server"],
        variants={"cpu": Variant(), "cuda": Variant(environment={"CMAKE_ARGS": "-DGGML_CUDA=on"})},
    ),
}
