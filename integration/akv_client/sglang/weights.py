"""Tracks changes to a running SGLang engine's weights and adapters, which SGLang does not report."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from functools import cache, partial
from queue import SimpleQueue
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from sglang.srt import runtime_context
from sglang.srt.distributed.communication_op import control_request_all_gather_object
from sglang.srt.managers.mm_schedule import clear_mm_embedding_cache
from sglang.srt.model_loader.loader import DefaultModelLoader, RunaiModelStreamerLoader

from akv_client.connector_options import ConnectorOptions
from akv_client.identity.background import run_in_background
from akv_client.identity.checkpoint import identify_checkpoint
from akv_client.identity.keys import fingerprint
from akv_client.identity.snapshot import FileSnapshot
from akv_client.sglang.code_identity import describe_code
from akv_client.sglang.plugin import ADAPTER_REQUESTS, may_change_weights, startup
from akv_client.sglang.tags import Identities, tag_request
from akv_client.sglang.tensors import checksum_models, freeze_adapter

logger = logging.getLogger(__name__)

_STARTUP_WAIT_SECONDS = 2  # Enough to read the checkpoint's hash from the cards before the first request.


class _Report(NamedTuple):
    """One rank's checksums. `weights` is None if the weights are already identified, or cannot be read now.

    The weights cannot be read during an update, or while their device memory is released.
    """

    weights: bytes | None
    adapters: dict[str, bytes]
    has_startup_weights: bool


def _gather(scheduler: Any, report: _Report) -> list[_Report]:
    """Collect the reports of all ranks that share this rank's requests, in the order of the ranks."""
    stage = control_request_all_gather_object(report)
    stages = scheduler.pp_group.all_gather_object(stage) if scheduler.pp_group.world_size > 1 else [stage]
    return [report for reports in stages for report in reports]


def _or_random(checksum: Callable[[], bytes], subject: str, level: int = logging.WARNING) -> bytes:
    try:
        return checksum()
    except Exception as error:  # noqa: BLE001 - the other ranks are waiting for this one's report
        logger.log(level, "akv: cannot checksum %s, so other engines may share no pages: %s", subject, error)
        return secrets.token_bytes()


@cache
def _own_code() -> bytes:
    return fingerprint(describe_code())


def _checksum_current(runners: Sequence[Any]) -> bytes:
    """Checksum this rank's weights and its code, on both of which the KV of the other ranks depends."""
    if runtime_context.is_control_broadcast_local():
        raise RuntimeError("with a local control broadcast, the ranks cannot compare their weights")
    return checksum_models([runner.model for runner in runners]) + _own_code()


def _checksum_as_loaded(runners: Sequence[Any]) -> bytes:
    """Return a checksum of the target and draft models' weights as they were loaded at startup.

    The plugin's checksum is not used for a draft, because a loader may leave its embeddings uninitialized.
    """
    target, *drafts = (runner.model for runner in runners)
    # Use the plugin's checksum only with these loaders, because others may convert the tensors afterwards.
    is_plain = type(runners[0].loader) in (DefaultModelLoader, RunaiModelStreamerLoader)
    recorded = startup.checksums.get(target) if is_plain else None
    return (recorded or checksum_models([target])) + checksum_models(drafts)


def _source_files(runners: Sequence[Any]) -> list[FileSnapshot]:
    """Return the snapshots of the weights' files, or an empty list if a loader may have read other files."""
    for runner in runners:
        is_plain = type(runner.loader) is DefaultModelLoader and runner.load_config.load_format != "npcache"
        if not is_plain or runner.loader not in startup.snapshots:
            return []
    return [snapshot for runner in runners for snapshot in startup.snapshots[runner.loader]]


class WeightTagger:
    """Identifies the weights and adapters of all ranks, and tags each request with them. See `tags`.

    After a control request that may change the weights or adapters, their identities are unknown until the
    ranks have exchanged checksums. Every rank receives the same control requests, and only those requests
    determine whether an exchange is needed. So no rank waits for an exchange that another rank skips.

    Only `identity` is thread-safe. The other methods run on the scheduler's thread.

    Attributes:
        identities: The identities for the tag of a new request.
        on_change: Called on any thread, when `identity` may have changed.
        options: Each backend adds its validated options. The first entry is used to connect to the gateway
            and read the checkpoint's hash.
    """

    def __init__(self) -> None:
        self.identities = Identities(None, {})
        self.on_change: Callable[[], None] = lambda: None
        self.options: SimpleQueue[ConnectorOptions] = SimpleQueue()
        self._needs_exchange = True
        self._own_adapters: WeakKeyDictionary[Any, bytes] = WeakKeyDictionary()
        self._last_checksum: str | None = None
        self._startup_checksum: str | None = None
        self._checkpoint: str | None = None

    def identity(self) -> str | None:
        """Return the last known identity of the weights for akv's keys, or None while the files are hashed.

        A page computed by earlier weights may be stored under this identity. That is safe: the page's hash
        includes the tag of the earlier weights, so no request with the current weights finds the page.
        """
        checksum = self._last_checksum
        return self._checkpoint if checksum == self._startup_checksum else checksum

    def invalidate(self, scheduler: Any, request: Any) -> None:
        """Discard the identities that `request` may change. Call this before the request is processed."""
        if may_change_weights(request):
            self._needs_exchange = True
            self._publish(scheduler, Identities(None, self.identities.adapters))
        elif type(request).__name__ in ADAPTER_REQUESTS:
            self._needs_exchange = True
            adapters = dict(self.identities.adapters)
            adapters.pop(request.lora_id, None)
            self._publish(scheduler, Identities(self.identities.weights, adapters))

    def exchange(self, scheduler: Any) -> None:
        """Exchange checksums to resolve unknown identities. All ranks must call this at the same point."""
        if not self._needs_exchange:
            return
        self._needs_exchange = False
        runners = [runner for _role, runner in scheduler.weight_updater._select_runners()]
        weights = self.identities.weights
        checksum = self._checksum_weights(scheduler, runners) if weights is None else None
        own = _Report(checksum, self._checksum_adapters(scheduler), startup.is_current)
        reports = _gather(scheduler, own)
        adapters = {
            lora_id: fingerprint({report.adapters[lora_id] for report in reports}).hex()
            for lora_id in own.adapters
            if all(lora_id in report.adapters for report in reports)
        }
        if all(report.weights for report in reports):
            weights = self._identify_weights(reports, runners)
        self._publish(scheduler, Identities(weights, adapters))
        self.on_change()

    def _identify_weights(self, reports: Sequence[_Report], runners: Sequence[Any]) -> str:
        """Return the value for `Identities.weights`. At startup, also begin to identify the checkpoint."""
        checksum = fingerprint([report.weights for report in reports]).hex()
        if all(report.has_startup_weights for report in reports):
            self._startup_checksum = checksum
            loaded = _or_random(partial(_checksum_as_loaded, runners), "the loaded weights")
            identification = run_in_background(partial(self._identify_checkpoint, loaded, runners))
            wait([identification], _STARTUP_WAIT_SECONDS)
        self._last_checksum = checksum
        return "" if checksum == self._startup_checksum else checksum

    def _identify_checkpoint(self, checksum: bytes, runners: Sequence[Any]) -> None:
        snapshots = _source_files(runners)
        connect = self.options.get().connect
        try:
            self._checkpoint = identify_checkpoint(checksum, snapshots, connect, _own_code()).hex()
        except (OSError, RuntimeError) as error:
            logger.warning("akv: cannot identify the checkpoint, so requests bypass the cache: %s", error)
        self.on_change()

    def _checksum_weights(self, scheduler: Any, runners: Sequence[Any]) -> bytes | None:
        updater = scheduler.weight_updater
        if updater._session is not None or "weights" in updater.offload_tags:
            return None
        scheduler.wait_for_launched_forward()
        # A failure at startup needs no warning, because the checksum then serves only to recognise the
        # startup weights after an update.
        level = logging.DEBUG if startup.is_current else logging.WARNING
        return _or_random(partial(_checksum_current, runners), "the weights", level)

    def _checksum_adapters(self, scheduler: Any) -> dict[str, bytes]:
        if not scheduler.enable_lora:
            return {}
        manager = scheduler.tp_worker.model_runner.lora_manager
        for lora_id, adapter in manager.loras.items():
            if adapter not in self._own_adapters:
                subject = f"the adapter {manager.lora_refs[lora_id].lora_name}"
                self._own_adapters[adapter] = _or_random(partial(freeze_adapter, manager, lora_id), subject)
        return {lora_id: self._own_adapters[adapter] for lora_id, adapter in manager.loras.items()}

    def _publish(self, scheduler: Any, identities: Identities) -> None:
        if identities == self.identities:
            return
        if identities.weights != self.identities.weights:
            clear_mm_embedding_cache()  # Otherwise new requests would reuse the old encoder's output.
        self.identities = identities
        for requests in scheduler.request_lists().values():
            for request in requests:
                tag_request(scheduler, request, identities)


weight_tagger = WeightTagger()  # The tagger outlives a backend that is detached, and so misses no update.
