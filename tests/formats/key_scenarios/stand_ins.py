"""Stand-ins for the engines and PyTorch, in which the value of every setting is the setting's own name.

A connector that reads another setting, or arranges the settings differently, therefore gets other keys.
"""

from __future__ import annotations

import hashlib
import importlib
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from akv_client import Status
from akv_client.identity.checkpoint import identify_checkpoint
from akv_client.identity.snapshot import FileSnapshot

_PACKAGES = ("blake3", "msgspec", "sglang", "torch", "transformers", "vllm")

values: dict[str, object] = {
    "blake3.blake3": hashlib.blake2s,
    "torch.distributed.is_initialized()": False,
    "torch.nn.Module": type("Module", (), {}),
}
"""The results of those expressions for which a name would not do, such as paths and sizes."""


def evaluate(expression: str) -> Any:
    """Return the entry of `values`, or else a stand-in that is named after the expression."""
    return values[expression] if expression in values else StandIn(expression)


class StandIn:
    """An empty but true object, whose attributes and results are further stand-ins."""

    def __init__(self, expression: str) -> None:
        self._expression = expression

    def __repr__(self) -> str:
        return self._expression

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return evaluate(f"{self}.{name}")

    def __call__(self, *arguments: object, **_options: object) -> Any:
        return evaluate(f"{self}({', '.join(map(repr, arguments))})")

    def __getitem__(self, key: object) -> Any:
        return evaluate(f"{self}[{key!r}]")

    def __iter__(self) -> Iterator[object]:
        return iter(())

    def __contains__(self, _item: object) -> bool:
        return True

    def __mro_entries__(self, _bases: object) -> tuple[type]:
        return (type("Base", (), {}),)


class _Importer:
    def __init__(self, packages: Path) -> None:
        self._packages = packages

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader, is_package=True) if name.partition(".")[0] in _PACKAGES else None

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        def find(name: str) -> Any:
            return evaluate(f"{module.__name__}.{name}")

        vars(module)["__getattr__"] = find
        if (directory := self._packages / module.__name__).exists():
            vars(module).update(__path__=[str(directory)], __file__=str(directory / "__init__.py"))


def install(directory: Path) -> None:
    """Import the engines as stand-ins from now on, and load the directory's plugin."""
    sys.path.insert(0, str(directory / "packages"))
    sys.meta_path.insert(0, _Importer(directory / "packages"))
    for name in ("plugin", "transformers"):
        importlib.import_module(name)


class _Cards(dict[bytes, bytes]):
    def put(self, keys: list[bytes], blocks: list[bytes]) -> None:
        self.update(zip(keys, blocks, strict=True))

    def get(self, keys: Any, buffers: Any = None) -> Any:
        buffers[0][:] = super().get(keys[0], b"")
        return [(Status.OK, len(buffers[0]))]


def identify_weights(model: Path) -> tuple[bytes, list[str]]:
    """Return the digest of a model's checkpoint, and the key under which it is stored on the cards."""
    cards: Any = _Cards()
    snapshots = [FileSnapshot([model / "model.safetensors"])]
    digest = identify_checkpoint(b"checksum", snapshots, lambda _size: cards, b"code")
    return digest, [key.hex() for key in cards]
