"""The keys and records in etcd. Their version is the release."""

from __future__ import annotations

import ast
import gc
import importlib
import inspect
from pathlib import Path
from typing import Any

from controlplane.base.version import package_version
from controlplane.store import schema
from controlplane.store.codec import Codec
from tests.formats.recording import Format, Recording
from tests.support.paths import REPO_ROOT


def _without_prose(node: Any, *, is_fields: bool = False) -> Any:
    if isinstance(node, list):
        return [_without_prose(item) for item in node]
    if not isinstance(node, dict):
        return node
    return {
        key: _without_prose(value, is_fields=key == "properties" and not is_fields)
        for key, value in node.items()
        if is_fields or key not in {"title", "description"}
    }


def _records() -> dict[str, Any]:
    """Return the JSON schema of every type that has a `Codec`, in whichever module that is."""
    for file in (REPO_ROOT / "controlplane").rglob("*.py"):
        if "Codec" in file.read_text(encoding="utf-8"):
            importlib.import_module(".".join(file.relative_to(REPO_ROOT).with_suffix("").parts))
    records = {}
    for codec in (item for item in gc.get_objects() if type(item) is Codec):
        if codec.record_type.__module__.startswith("controlplane."):
            records[codec.record_type.__name__] = _without_prose(codec.json_schema())
    return dict(sorted(records.items()))


def _key_parts() -> list[str]:
    """Return the bytes literals of the store. A new kind of key needs one, with or without a `Codec`."""
    trees = (ast.parse(file.read_bytes()) for file in (REPO_ROOT / "controlplane/store").rglob("*.py"))
    constants = (node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant))
    return sorted({value.decode("latin-1") for value in constants if isinstance(value, bytes)})


def _sample_keys() -> list[str]:
    makers = (item for name, item in vars(schema).items() if name.endswith("_key") and "parse" not in name)
    return sorted(
        make(*(f"{name} /" for name in inspect.signature(make).parameters)).decode() for make in makers
    )


def _record(_: Path) -> Recording:
    return {"exact": {"key_parts": _key_parts(), "keys": _sample_keys(), "records": _records()}}


FORMAT = Format(
    "etcd", ".".join(package_version().split(".")[:2]), "the release, as CONTRIBUTING.md describes,", _record
)
