"""Follows the weights and adapters of a running SGLang engine, about which it tells its backend nothing."""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from sglang.srt import runtime_context
from sglang.srt.distributed.communication_op import control_request_all_gather_object
from sglang.srt.managers.mm_schedule import clear_mm_embedding_cache
from sglang.srt.managers.scheduler import Scheduler
from torch import distributed

from akv_client.compat.hooks import wrap
from akv_client.identity.background import run_in_background
from akv_client.identity.keys import fingerprint
from akv_client.identity.snapshot import FileSnapshot
from akv_client.plugins.sglang import ADAPTER_REQUESTS, loaded_files, may_change_weights
from akv_client.sglang.tags import Identities, tag_request
from akv_client.sglang.tensors import checksum_models, freeze_adapter

logger = logging.getLogger(__name__)

_HASH_POLL_SECONDS = 0.05


@dataclass(frozen=True)
class _Checksum:
    """The identity of some tensors. If they cannot be read, `value` is random and `problem` says why."""

    value: str
    problem: str | None = None

    @classmethod
    def of(cls, compute: Callable[[], bytes]) -> _Checksum:
        try:
            return cls(compute().hex())
        except Exception as error:  # noqa: BLE001 - the other ranks are waiting for this one's report
            return cls(secrets.token_hex(), str(error))


@dataclass(frozen=True)
class _Report:
    """One rank's state. It has no `weights` while an update is open or their memory is released."""

    weights: _Checksum | None
    adapters: dict[str, str]
    has_files: bool


def _gather(scheduler: Any, report: _Report) -> list[_Report]:
    """Collect the reports of all ranks that share this rank's requests, in the order of the ranks."""
    stage = control_request_all_gather_object(report)
    stages = [stage] * scheduler.pp_group.world_size
    if len(stages) > 1:
        distributed.all_gather_object(stages, stage, group=scheduler.pp_group.cpu_group)
    return [report for reports in stages for report in reports]


def _hash_files_of_all_ranks(snapshots: Sequence[FileSnapshot]) -> str | None:
    """Block until every rank has hashed its files, because another node may have loaded other ones.

    The ranks finish minutes apart, so they meet in PyTorch's key-value store and not in a collective.

    Returns:
        None if the files of some rank have changed since it loaded them.
    """
    try:
        own = fingerprint([snapshot.digest() for snapshot in snapshots]).hex()
    except OSError as error:
        logger.warning("akv: %s; the weights count by their checksum instead", error)
        own = ""
    store = distributed.distributed_c10d._get_default_store()
    keys = [f"akv/files/{rank}" for rank in range(distributed.get_world_size())]
    store.set(keys[distributed.get_rank()], own)
    while not store.check(keys):  # A blocking call would lock out the process's other users of the store.
        time.sleep(_HASH_POLL_SECONDS)
    digests = [store.get(key) for key in keys]
    if not all(digests):
        return None
    # MLA engines with different numbers of ranks share pages.
    return fingerprint(digests[0] if len(set(digests)) == 1 else digests).hex()


class WeightTracker:
    """Identifies the weights and adapters of all ranks, and tags each request with them. See `tags`.

    After a control request that may have changed them, they are unknown until the ranks have exchanged their
    checksums. Every rank gets the same control requests, and only their types decide on an exchange, so no
    rank waits for one that does not come.

    Its hooks run on the scheduler's thread. `identity` is thread-safe.

    Attributes:
        on_change: Called on any thread, when `identity` may have changed.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self._identities = Identities(None, {})
        self._needs_exchange = True
        self._own_weights: _Checksum | None = None
        self._own_adapters: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        self._last_checksum: str | None = None
        self._files_checksum: str | None = None
        self._files_identity: str | None = None

    def observe(self) -> None:
        """Hook into the scheduler, which may already be running."""
        wrap(Scheduler, "process_input_requests", self._process_requests)
        wrap(Scheduler, "_process_input_request", self._process_request)
        wrap(Scheduler, "_pp_finish_flush", self._finish_pipeline_step)
        wrap(Scheduler, "_add_request_to_queue", self._enqueue)

    def identity(self) -> str | None:
        """Return the last known weights, for the keys in akv, or None while their files are being hashed.

        A page of earlier weights may be stored under it. No request finds that page, because of its tag.
        """
        checksum = self._last_checksum
        return self._files_identity if checksum == self._files_checksum else checksum

    def _enqueue(self, add: Callable[..., None], scheduler: Any, request: Any, **options: Any) -> None:
        tag_request(scheduler, request, self._identities)
        add(scheduler, request, **options)

    def _process_requests(self, process: Callable[..., None], scheduler: Any, requests: list[Any]) -> None:
        if runtime_context.get_parallel().pp_size > 1:  # Later stages have not yet received these requests.
            process(scheduler, requests)
            return
        self._exchange(scheduler)
        process(scheduler, requests)
        self._exchange(scheduler)

    def _finish_pipeline_step(self, finish: Callable[..., None], scheduler: Any) -> None:
        """SGLang's own votes across the stages are here, where no stage needs more from an earlier one."""
        finish(scheduler)
        self._exchange(scheduler)

    def _process_request(self, process: Callable[..., None], scheduler: Any, request: Any) -> None:
        if may_change_weights(request):
            self._needs_exchange = True
            self._own_weights = None
            self._publish(scheduler, replace(self._identities, weights=None))
        elif type(request).__name__ in ADAPTER_REQUESTS:
            self._needs_exchange = True
            adapters = dict(self._identities.adapters)
            adapters.pop(request.lora_id, None)
            self._publish(scheduler, replace(self._identities, adapters=adapters))
        process(scheduler, request)

    def _exchange(self, scheduler: Any) -> None:
        if not self._needs_exchange:
            return
        self._needs_exchange = False
        self._own_weights = self._own_weights or self._checksum_weights(scheduler)
        own = _Report(self._own_weights, self._checksum_adapters(scheduler), bool(loaded_files.snapshots))
        reports = _gather(scheduler, own)
        adapters = {
            lora_id: fingerprint({report.adapters[lora_id] for report in reports}).hex()
            for lora_id in own.adapters
            if all(lora_id in report.adapters for report in reports)
        }
        weights = self._identities.weights
        if weights is None:
            weights = self._identify_weights(reports)
        self._publish(scheduler, Identities(weights, adapters))
        self.on_change()

    def _identify_weights(self, reports: Sequence[_Report]) -> str | None:
        """Return the value for `Identities.weights`, and start to hash the files that have them."""
        parts = [report.weights for report in reports if report.weights]
        if len(parts) < len(reports):
            return None
        checksum = fingerprint([part.value for part in parts]).hex()
        problem = next((part.problem for part in parts if part.problem), None)
        if all(report.has_files for report in reports):
            self._files_checksum = checksum
            run_in_background(partial(self._identify_files, loaded_files.snapshots, checksum, problem))
        self._last_checksum = checksum
        if checksum == self._files_checksum:
            return ""
        _warn_if_private(problem)
        return checksum

    def _identify_files(self, snapshots: Sequence[FileSnapshot], checksum: str, problem: str | None) -> None:
        digest = _hash_files_of_all_ranks(snapshots)
        if not digest:
            _warn_if_private(problem)
        # Under the bare checksum, pages without a tag are the remains of other engines' earlier weights.
        self._files_identity = digest or f"untagged {checksum}"
        self.on_change()

    def _checksum_weights(self, scheduler: Any) -> _Checksum | None:
        updater = scheduler.weight_updater
        if updater._session is not None or "weights" in updater.offload_tags:
            return None
        scheduler.wait_for_launched_forward()
        models = [runner.model for _role, runner in updater._select_runners()]
        return _Checksum.of(partial(checksum_models, models))

    def _checksum_adapters(self, scheduler: Any) -> dict[str, str]:
        if not scheduler.enable_lora:
            return {}
        manager = scheduler.tp_worker.model_runner.lora_manager
        for lora_id, adapter in manager.loras.items():
            if adapter not in self._own_adapters:
                checksum = _Checksum.of(partial(freeze_adapter, manager, lora_id))
                self._own_adapters[adapter] = checksum.value
                _warn_if_private(checksum.problem, f"the adapter {manager.lora_refs[lora_id].lora_name}")
        return {lora_id: self._own_adapters[adapter] for lora_id, adapter in manager.loras.items()}

    def _publish(self, scheduler: Any, identities: Identities) -> None:
        if identities == self._identities:
            return
        if identities.weights != self._identities.weights:
            clear_mm_embedding_cache()  # New requests would build on the old encoder's output.
        self._identities = identities
        for requests in scheduler.request_lists().values():
            for request in requests:
                tag_request(scheduler, request, identities)


def _warn_if_private(problem: str | None, subject: str = "the weights") -> None:
    if problem:
        logger.warning("akv: cannot identify %s, so no other engine shares these pages: %s", subject, problem)


@cache
def track_weights() -> WeightTracker:
    """Return this process's tracker. It outlives a backend that is detached, and so misses no update.

    Raises:
        ValueError: The ranks might not all get a tracker.
    """
    is_attached_later = not runtime_context.get_server_args().hicache_storage_backend
    if is_attached_later and runtime_context.get_parallel().attn_dp_enabled:  # A busy rank refuses alone.
        raise ValueError("with data-parallel attention, akv must be the storage backend from the start")
    tracker = WeightTracker()
    tracker.observe()
    return tracker
