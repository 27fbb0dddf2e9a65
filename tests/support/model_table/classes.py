"""Lists the classes of vLLM's registry, and checks that an entry builds the class that it names."""

from __future__ import annotations

import re
from pathlib import Path

import vllm
from transformers.models.auto import modeling_auto
from vllm.config import set_current_vllm_config
from vllm.model_executor.models import registry

from bench.vllm.emulated.real_layers import register_real_layers
from tests.support.model_table.architectures import Architecture
from tests.support.model_table.results import LayoutCheckError
from tests.support.vllm_planner.plan import create_arguments

_MODEL_FOLDERS = ("models", "model_executor/models", "transformers_utils/configs")
# The ways in which vLLM's code chooses the class of a model's part.
_INNER_CLASS = re.compile(
    r"""(?: \sarchitectures\ ?=\ ?\[\s*"                 # An argument, or a configuration class's default.
          | (?<!hf)_config\.architectures\ =\ \[\s*"    # A field of a nested configuration.
          | \.(?:language_model|llm)\ =\                # A call of the constructor.
        )(\w+)""",
    re.VERBOSE,
)


def generative_architectures() -> set[str]:
    """Return the architectures of vLLM's registry, except for those that only pool or draft."""
    others = (
        registry._EMBEDDING_MODELS
        | registry._LATE_INTERACTION_MODELS
        | registry._REWARD_MODELS
        | registry._TOKEN_CLASSIFICATION_MODELS
        | registry._SEQUENCE_CLASSIFICATION_MODELS
        | registry._SPECULATIVE_DECODING_MODELS
        | registry._TRANSFORMERS_BACKEND_MODELS  # These classes are generic, and no checkpoint names them.
    )
    names = {name for name, (_, cls) in registry._VLLM_MODELS.items() if not cls.endswith("EmbeddingModel")}
    return {*(names - others.keys()), *registry._TEXT_GENERATION_MODELS, *registry._MULTIMODAL_MODELS}


def inner_architectures() -> set[str]:
    """Return the architectures that vLLM builds as a part of another, and that no checkpoint may name.

    Transformers can save a checkpoint of each of its own classes, so those are omitted.
    """
    [package] = map(Path, vllm.__path__)
    files = (file for folder in _MODEL_FOLDERS for file in (package / folder).rglob("*.py"))
    names = {name for file in files for name in _INNER_CLASS.findall(file.read_text())}
    saved = re.findall(r'"(\w+)"', Path(modeling_auto.__file__).read_text())
    return names.intersection(generative_architectures()).difference(saved)


def check_class(architecture: Architecture, directory: Path) -> None:
    """Raise LayoutCheckError unless vLLM, without a connector, builds the entry's class from `directory`."""
    arguments = create_arguments(architecture.engine_flags(architecture.ranks[0]) | {"model": str(directory)})
    chosen = arguments.create_model_config().architecture
    if chosen != architecture.outer_class:
        raise LayoutCheckError(f"with this configuration, vLLM runs {chosen}")
    if not architecture.inside:
        return
    config = arguments.create_engine_config()
    with set_current_vllm_config(config):
        parts = {type(module).__name__ for module in register_real_layers(config).modules()}
    _, inner_class = registry._VLLM_MODELS[architecture.name]
    if inner_class not in parts:
        raise LayoutCheckError(f"with this configuration, {chosen} does not contain {inner_class}")
