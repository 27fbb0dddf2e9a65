"""Derives cache keys from LMCache's object keys, which lack the weights, the dtype and the layout."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import lmcache
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey

from akv_client.connector.keys import fingerprint, part_key


@dataclass
class KeyGroup:
    """The keys of a batch that differ only in their chunk hash.

    Attributes:
        first: The first of them.
        part: Covers the rank, the object group and the layout.
        positions: Their positions in the batch.
        hashes: Cover the model, the salt and the tokens, so all ranks and object groups have the same.
    """

    first: ObjectKey
    part: bytes
    positions: list[int] = field(default_factory=list)
    hashes: list[bytes] = field(default_factory=list)

    def cache_keys(self) -> list[bytes]:
        return [part_key(chunk, self.part) for chunk in self.hashes]


def group_keys(
    model_id: str, keys: Sequence[ObjectKey], layouts: Iterable[MemoryLayoutDesc]
) -> list[KeyGroup]:
    """Group a batch by model, rank, object group, salt and layout, given one layout per key."""
    groups: dict[object, tuple[bytes, KeyGroup]] = {}
    for position, (key, layout) in enumerate(zip(keys, layouts, strict=True)):
        part = (key.kv_rank, key.object_group_id, tuple(map(tuple, layout.shapes)), tuple(layout.dtypes))
        if (common := (key.model_name, key.cache_salt, part)) not in groups:
            root = fingerprint(["lmcache", lmcache.__version__, model_id, key.model_name, key.cache_salt])
            groups[common] = root, KeyGroup(key, fingerprint(part))
        root, group = groups[common]
        group.positions.append(position)
        group.hashes.append(root + key.chunk_hash)
    return [group for _, group in groups.values()]
