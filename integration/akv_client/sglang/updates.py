"""Follows weight updates in a running server, about which SGLang does not notify its backend."""

from __future__ import annotations

import logging
import secrets
import threading
from contextlib import suppress
from pathlib import Path

from sglang.srt import runtime_context
from sglang.srt.mem_cache.pool_host import HostKVCache

from akv_client.connector.hub import hub_commit
from akv_client.connector.model_files import file_versions, hash_file, list_weight_files

logger = logging.getLogger(__name__)

# A flush waits this long for the hash of a new checkpoint. Larger ones are finished while SGLang serves.
_HASH_WAIT_SECONDS = 2.0


def _last_load() -> tuple[str, int]:
    """Return the checkpoint's path and the number of loads, because trainers reuse checkpoint directories."""
    changes = runtime_context.get_context().overrides_log()
    return runtime_context.get_model().model_path, sum("model_path" in fields for _, fields in changes)


class _Checkpoint(threading.Thread):
    """Hashes the weights that SGLang has just loaded.

    Attributes:
        weights: Their description. It is random until they are hashed, and stays so if they change meanwhile.
        superseded: Set it to stop the hashing.
    """

    def __init__(self, source: str) -> None:
        super().__init__(name="akv-checkpoint", daemon=True)
        self._source = source
        self.weights: object = secrets.token_hex()
        self.superseded = False

    def run(self) -> None:
        path = Path(self._source)
        weights = None
        with suppress(OSError):
            weights = self._hash(path) if path.exists() else hub_commit(self._source)
        if weights:
            self.weights = weights
        elif not self.superseded:
            logger.warning("akv: cannot identify the weights in %s; no other engine shares their pages", path)

    def _hash(self, path: Path) -> object:
        files = list_weight_files(path)
        versions = file_versions(files)
        hashes = {}
        for name, file in files.items():
            if self.superseded:
                return None
            hashes[name] = hash_file(file)
        return hashes if file_versions(list_weight_files(path)) == versions else None


class WeightUpdates:
    """Tracks changes of the weights since startup. Thread-safe.

    Args:
        pool: The host pool. Its `clear` is wrapped to observe cache flushes.
        initial_weights: The result of `Sources.weights` at startup.
    """

    def __init__(self, pool: HostKVCache, initial_weights: object) -> None:
        self._initial_weights = initial_weights
        self._lock = threading.Lock()
        self._load = _last_load()
        self._checkpoint: _Checkpoint | None = None
        self._at_last_flush: object = self._last_update()
        self._original_clear = pool.clear
        pool.clear = self._clear

    def describe(self) -> list[object]:
        """Describe the current weights for `fingerprint`. A new checkpoint is hashed in the background.

        Returns:
            The weights, or None if they are the initial ones, and their `weight_version`. The weights are a
            random value until they are hashed, so that no other engine shares their pages.
        """
        checkpoint = self._current_checkpoint()
        weights = checkpoint.weights if checkpoint else self._initial_weights
        return [
            None if weights == self._initial_weights else weights,
            runtime_context.get_serving().weight_version,
        ]

    def needs_flush(self) -> bool:
        """Return True if SGLang may still hold pages that earlier weights computed."""
        with self._lock:
            if self._at_last_flush not in (None, self._last_update()):
                self._at_last_flush = None
                logger.warning("akv: the weights have changed; no page is stored until the cache is flushed")
            return self._at_last_flush is None

    def _last_update(self) -> object:
        return _last_load(), runtime_context.get_serving().weight_version

    def _current_checkpoint(self) -> _Checkpoint | None:
        with self._lock:
            load = _last_load()
            if load != self._load:
                if self._checkpoint:
                    self._checkpoint.superseded = True
                self._load = load
                self._checkpoint = _Checkpoint(source=load[0])
                self._checkpoint.start()
            return self._checkpoint

    def _clear(self) -> None:
        self._original_clear()
        if checkpoint := self._current_checkpoint():
            checkpoint.join(_HASH_WAIT_SECONDS)
        with self._lock:
            self._at_last_flush = self._last_update()
