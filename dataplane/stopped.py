"""Reads and changes the `state_dir` of a dataplane that is not running, with the code of one that is."""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from pathlib import Path

from akv.v1 import cache_pb2 as pb
from dataplane._native import NamespaceTable
from dataplane.engine_history import EngineHistory
from dataplane.generations import GenerationStore


def read_clears(state_dir: Path) -> list[pb.CacheNamespace]:
    return GenerationStore(NamespaceTable(), state_dir).list_clears()


def read_model_uses(state_dir: Path) -> list[pb.ModelUse]:
    return [pb.ModelUse(**asdict(use)) for use in EngineHistory(NamespaceTable(), state_dir).model_uses()]


def save_clear(state_dir: Path, name: str) -> pb.CacheNamespace | None:
    """Clear a namespace or a tenant durably. Return its entry, or None if no record is left for it.

    Raises:
        OSError: The clear could not be saved.
    """
    table = NamespaceTable()
    store = GenerationStore(table, state_dir)
    if table.clear(name) is None:
        return None
    asyncio.run(store.save())
    return next(entry for entry in store.list_clears() if entry.name == name)
