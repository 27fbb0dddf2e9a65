"""Explains in words why an engine cannot use the blocks of the engine that ran before it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

MAX_CHANGES = 4

# The parts of the fingerprint that a setting affects. A changed setting is a cause only if one of them
# differs: a model may have moved to another path, and some models share blocks between parallel sizes.
_PARTS_OF_SETTING = {
    "engine": {"vllm", "sglang"},
    "vLLM release": {"vllm"},
    "SGLang release": {"sglang"},
    "model": {"files", "weights"},
    "tensor parallel size": {"sharding", "layout"},
    "pipeline parallel size": {"sharding", "layout"},
    "dtype": {"dtype"},
    "KV cache dtype": {"dtype"},
    "quantization": {"quantization"},
    "block size": {"layout"},
    "page size": {"layout"},
    "chunk length": {"chunk"},
}
# The words for the parts whose names are not plain enough.
_PART_WORDS = {
    "vllm": "vLLM code",
    "sglang": "SGLang code",
    "packages": "plugins and packages",
    "code": "model code",
    "files": "model files",
    "config": "model configuration",
    "environment": "environment variables",
    "processor": "media settings",
    "draft": "draft model",
    "layout": "KV layout",
}


class Change(NamedTuple):
    """A setting or a part of the fingerprint, with its earlier and its current value."""

    name: str
    before: str
    after: str

    def __str__(self) -> str:
        return f"{self.name} {self.before} → {self.after}"


def find_changes(
    parts: Mapping[str, str], settings: Mapping[str, str], history: Sequence[Mapping[str, Any]]
) -> list[Change]:
    """Compare an engine with the most similar engine that has filled the cache and stopped.

    Args:
        parts: The digests of the engine's fingerprint. If the weights are missing, they are not compared.
        settings: The engine's settings in words.
        history: The result of `Client.engine_history`, in which the latest engine comes first.

    Returns:
        The settings that changed, or else the digests that changed. The list is empty if the cache has blocks
        of this very fingerprint, or if all other engines still run, as when a server has several models.
    """
    unknown = {"weights"} - parts.keys()

    def differing_parts(engine: Mapping[str, Any]) -> set[str]:
        return {part for part, _ in engine["parts"].items() ^ parts.items()} - unknown

    stopped = [engine for engine in history if not engine["is_running"]]
    if not stopped or not all(map(differing_parts, history)):
        return []
    earlier = min(stopped, key=lambda engine: len(differing_parts(engine)))
    differing = differing_parts(earlier)
    changes = [
        Change(name, earlier["settings"][name], value)
        for name, value in settings.items()
        if earlier["settings"].get(name, value) != value and _PARTS_OF_SETTING[name] & differing
    ]
    for part in sorted(differing) if not changes else ():
        words = _PART_WORDS.get(part, part.replace("_", " "))
        changes.append(
            Change(f"digest of the {words}", earlier["parts"].get(part, "none"), parts.get(part, "none"))
        )
    return changes[:MAX_CHANGES]
