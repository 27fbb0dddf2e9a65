"""Derives cache keys from LMCache's object keys, which lack the weights, the dtype and the layout."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import lmcache
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey

from akv_client.connector.keys import fingerprint


@dataclass
class KeyGroup:
    """The keys of a batch that differ only in their chunk hash.

    Attributes:
        fingerprint: Covers everything that they have in common.
        positions: Their positions in the batch.
        hashes: Their chunk hashes.
    """

    fingerprint: bytes
    positions: list[int] = field(default_factory=list)
    hashes: list[bytes] = field(default_factory=list)

    def cache_keys(self, hashes: Iterable[bytes]) -> list[bytes]:
        return [self.fingerprint + chunk_hash for chunk_hash in hashes]


def group_keys(
    model_id: str, keys: Sequence[ObjectKey], layouts: Iterable[MemoryLayoutDesc]
) -> list[KeyGroup]:
    """Group a batch by model, rank, object group, salt and layout, given one layout per key."""
    groups: dict[object, KeyGroup] = {}
    for position, (key, layout) in enumerate(zip(keys, layouts, strict=True)):
        shapes, dtypes = tuple(map(tuple, layout.shapes)), tuple(layout.dtypes)
        common = (key.model_name, key.kv_rank, key.object_group_id, key.cache_salt, shapes, dtypes)
        if common not in groups:
            groups[common] = KeyGroup(fingerprint(["lmcache", lmcache.__version__, model_id, common]))
        groups[common].positions.append(position)
        groups[common].hashes.append(key.chunk_hash)
    return list(groups.values())
