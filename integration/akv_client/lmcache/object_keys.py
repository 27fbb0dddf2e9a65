"""Derives cache keys from LMCache's object keys, which lack the weights, the dtype and the layout."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import lmcache
from lmcache.logging import init_logger
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey

from akv_client.identity.keys import fingerprint, fingerprint_parts, format_parts, part_key
from akv_client.identity.sources import Sources

logger = init_logger(__name__)


class ModelFingerprints:
    """Fingerprints of the models that a server's engines name, each computed at its first use.

    The name counts even if it is a path, because nothing else tells apart two fine-tunes on one server.
    """

    def __init__(self, model_id: str) -> None:
        self._model_id = model_id
        self._fingerprints: dict[str, bytes] = {}
        self._parts: dict[str, dict[str, str]] = {}

    def get(self, name: str) -> bytes:
        """Return a model's fingerprint. The first call for a local model reads all but its checkpoint."""
        if name not in self._fingerprints:
            description = {
                "weights": self._model_id,
                "name": name,
                "files": self._describe_files(name),
                "code": ["lmcache", lmcache.__version__],
            }
            self._fingerprints[name] = fingerprint(description)
            self._parts[name] = fingerprint_parts(description)
            logger.info("akv: fingerprint parts of %s: %s", name, format_parts(self._parts[name]))
        return self._fingerprints[name]

    def parts(self) -> dict[str, dict[str, str]]:
        """Return the digests by model and part."""
        return self._parts.copy()

    def _describe_files(self, name: str) -> object:
        """Describe the model's files, if its name is a directory that this server can read too."""
        with suppress(OSError):
            if Path(name, "config.json").is_file():
                return Sources().files(name)
        return None


@dataclass
class KeyGroup:
    """The keys of a batch that differ only in their chunk hash.

    Attributes:
        first: The first of them.
        part: The fingerprint of their rank, object group and layout.
        positions: Their positions in the batch.
        hashes: Per key, a hash of the model, the salt and the tokens. All ranks and object groups share it.
    """

    first: ObjectKey
    part: bytes
    positions: list[int] = field(default_factory=list)
    hashes: list[bytes] = field(default_factory=list)

    def cache_keys(self) -> list[bytes]:
        return [part_key(chunk, self.part) for chunk in self.hashes]


def group_keys(
    models: ModelFingerprints, keys: Sequence[ObjectKey], layouts: Iterable[MemoryLayoutDesc]
) -> list[KeyGroup]:
    """Group a batch by model, rank, object group, salt and layout.

    Args:
        models: The source of the models' fingerprints.
        keys: The batch. Each group keeps its order.
        layouts: One layout per key.

    Raises:
        ValueError: `keys` and `layouts` differ in length.
    """
    groups: dict[object, tuple[bytes, KeyGroup]] = {}
    for position, (key, layout) in enumerate(zip(keys, layouts, strict=True)):
        part = (key.kv_rank, key.object_group_id, tuple(map(tuple, layout.shapes)), tuple(layout.dtypes))
        common = (key.model_name, key.cache_salt, part)
        if common not in groups:
            root = fingerprint([models.get(key.model_name), key.cache_salt])
            groups[common] = root, KeyGroup(key, fingerprint(part))
        root, group = groups[common]
        group.positions.append(position)
        group.hashes.append(root + key.chunk_hash)
    return [group for _, group in groups.values()]


def in_prompt_order(groups: Sequence[KeyGroup]) -> dict[int, bytes]:
    """Return one request's cache keys by their position in the batch, ordered by chunk and then by group."""
    # All groups end at the hit's last chunk, but a window starts later.
    entries = [
        (index - len(group.hashes), group.positions[index], key)
        for group in groups
        for index, key in enumerate(group.cache_keys())
    ]
    return {position: key for _, position, key in sorted(entries)}
