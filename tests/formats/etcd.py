"""The keys and records in etcd. Their version is the release."""

from __future__ import annotations

import ast
import gc
import importlib
import inspect
import pkgutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from controlplane import etcd as store
from controlplane.base.version import package_version
from controlplane.etcd.codec import Codec
from tests.formats.recording import Format, Recording, without_prose
from tests.support.paths import REPO_ROOT


@dataclass(frozen=True)
class _Sample:
    """Shows how `Codec` turns any schema into bytes."""

    from_key: str = "left out"
    text: str = 'caf\u00e9 "/'
    numbers: tuple[float, ...] = (1.5, 2**60)
    flag: bool = True
    missing: int | None = None


def _records() -> dict[str, Any]:
    """Return the JSON schema of every type that has a `Codec`, in whichever module that is."""
    for file in REPO_ROOT.glob("controlplane/**/*.py"):
        if "Codec" in file.read_text(encoding="utf-8"):
            importlib.import_module(".".join(file.relative_to(REPO_ROOT).with_suffix("").parts))
    records = {}
    for codec in (item for item in gc.get_objects() if type(item) is Codec):
        if codec.record_type.__module__.startswith("controlplane."):
            records[codec.record_type.__name__] = without_prose(codec.json_schema())
    return dict(sorted(records.items()))


def _key_parts() -> list[str]:
    """Return the bytes literals of the store. A new kind of key needs one, with or without a `Codec`."""
    files = [*REPO_ROOT.glob("controlplane/etcd/**/*.py"), REPO_ROOT / "controlplane/fleet/leader/store.py"]
    trees = (ast.parse(file.read_bytes()) for file in files)
    constants = (node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant))
    return sorted({value.decode("latin-1") for value in constants if isinstance(value, bytes)})


def _sample_keys() -> list[str]:
    """Call every function of the store that makes a key."""
    keys = set()
    for module in pkgutil.iter_modules(store.__path__, f"{store.__name__}."):
        for name, make in inspect.getmembers(importlib.import_module(module.name), inspect.isfunction):
            if name.endswith("_key") and inspect.signature(make).return_annotation == "bytes":
                parameters = inspect.signature(make).parameters.values()
                keys.add(make(*(7 if item.annotation == "int" else f"{item.name} /" for item in parameters)))
    return sorted(key.decode() for key in keys)


def _record(_: Path) -> Recording:
    keys = {"key_parts": _key_parts(), "keys": _sample_keys()}
    encoded = Codec(_Sample, "from_key").encode(_Sample()).hex()
    return {"exact": {**keys, "encoded": encoded, "records": _records()}}


FORMAT = Format(
    "etcd",
    ".".join(package_version().split(".")[:2]),
    "the release, as docs/internals/release.md describes,",
    _record,
)
