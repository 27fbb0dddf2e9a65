"""Stands in for the parts of a checkpoint that cannot be had offline, and that do not shape the KV cache."""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from typing import Any
from unittest.mock import MagicMock, patch

from transformers import AutoConfig, PreTrainedConfig
from typing_extensions import override
from vllm.model_executor.models.interfaces import SupportsMultiModal
from vllm.transformers_utils.config import _CONFIG_REGISTRY

from tests.support.model_table.architectures import Architecture


class _MockImporter(MetaPathFinder, Loader):
    """Imports a mock for each module of some packages."""

    def __init__(self, packages: Sequence[str]) -> None:
        self._packages = packages

    @override
    def find_spec(self, fullname: str, path: object, target: object = None) -> ModuleSpec | None:
        is_mocked = fullname.partition(".")[0] in self._packages
        return ModuleSpec(fullname, self, is_package=True) if is_mocked else None

    @override
    def create_module(self, spec: ModuleSpec) -> MagicMock:
        return MagicMock()

    @override
    def exec_module(self, module: object) -> None:
        """Do nothing, because a mock has no code."""


class _Section(dict[str, object]):
    """A part of a configuration, whose fields are also attributes."""

    def __getattr__(self, name: str) -> object:
        if name not in self:
            raise AttributeError(name)
        return self[name]


class RemoteConfig(PreTrainedConfig):
    """Replaces a configuration class that only a checkpoint's remote code defines.

    It has the fields of `config.json`, of which some may be nested configurations.
    """

    def __init__(self, **fields: Any) -> None:
        super().__init__(**{name: _parse(value) for name, value in fields.items()})


def _parse(value: object) -> object:
    if isinstance(value, list):
        return list(map(_parse, value))
    if not isinstance(value, dict):
        return value
    if "model_type" in value:
        return AutoConfig.for_model(**value)
    return _Section({name: _parse(field) for name, field in value.items()})


def install(architecture: Architecture, bug: str | None = None) -> None:
    """Patch this process permanently, as the architecture's entry requires, and inject a bug."""
    model_type = architecture.hf_config["model_type"]
    if architecture.like and model_type not in _CONFIG_REGISTRY:
        _CONFIG_REGISTRY[model_type] = RemoteConfig
    if architecture.text_only:
        _omit_media()
    sys.meta_path.insert(0, _MockImporter(architecture.mocks))
    for target, value in architecture.answers.items():
        patch(target, return_value=value).start()
    if bug:
        pkgutil.resolve_name(f"tests.support.emulated_bugs:{bug}")()


def add_defaults(architecture: Architecture) -> Architecture:
    """Complete the architecture's configuration with the defaults of the class that `like` names."""
    defaults = AutoConfig.for_model(architecture.like).to_dict()
    defaults.pop("architectures", None)
    return replace(architecture, hf_config={**defaults, **architecture.hf_config})


def _omit_media() -> None:
    """Mock the tokenizer and the processors, and omit the media encoders that cannot be built."""
    mark_tower = SupportsMultiModal._mark_tower_model

    @contextmanager
    def optional_tower(*args: object, **kwargs: object) -> Iterator[None]:
        # With `targets`, the block also builds the language model, whose errors must propagate.
        ignored = () if kwargs.get("targets") else (Exception,)
        with mark_tower(*args, **kwargs), suppress(*ignored):
            yield

    patch.object(SupportsMultiModal, "_mark_tower_model", optional_tower).start()
    patch("vllm.tokenizers.cached_tokenizer_from_config").start()
    patch("vllm.multimodal.processing.context.InputProcessingContext.get_hf_processor").start()
