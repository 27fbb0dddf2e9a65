"""Tracks, in the scheduler, the weights with which each request is computed. This module does no I/O.

1. After an `Event`, the lookups of affected requests are deferred.
2. The next step that runs the model, or that has a deferred request, sends the event in its `WeightQuery`.
   Every worker answers with a `WeightReport`. If the base model may have changed, no stores are sent until
   all reports have arrived.
3. Each deferred request gets a `Binding` to the reported weights. If the weights have changed, the `Epoch` of
   each earlier request is retired, so that the request's KV is no longer stored.

A worker also sends unsolicited reports, for example after it has reloaded an adapter whose files changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from akv_client.identity.keys import fingerprint
from akv_client.vllm.weights.epochs import Epoch, Epochs
from akv_client.vllm.weights.messages import (
    Adapter,
    Assumption,
    Event,
    Identity,
    WeightQuery,
    WeightReport,
)


class _State(Enum):
    """Indicates whether the scheduler's record of the weights is up to date."""

    VERIFIED = auto()  # The latest reports describe the weights.
    SUSPECT = auto()  # The weights may have changed, and no step has sent that event to the workers yet.
    VERIFYING = auto()  # A step has carried the event to the workers, and some worker has not yet reported.


class _Combined(NamedTuple):
    """An `Identity` over all ranks."""

    versions: tuple[bytes, ...]
    digest: bytes | None


def _combine(identities: Sequence[Identity]) -> _Combined:
    versions = tuple(identity.version for identity in identities)
    digests = [identity.digest for identity in identities]
    if None in digests:
        return _Combined(versions, None)
    # If all ranks have the same digest, use it unchanged, so that the result is independent of their number.
    return _Combined(versions, digests[0] if len(set(digests)) == 1 else fingerprint(digests))


@dataclass(frozen=True)
class Binding:
    """The weights with which a request is expected to run.

    Attributes:
        is_identified: True if the digests of the model and adapter are known. If False, the request bypasses
            akv.
        adapter: The digest of the request's adapter, if any.
        adapter_versions: The adapter's version in each rank. Empty if the versions are unknown.
    """

    epoch: Epoch
    is_identified: bool
    adapter: bytes | None = None
    adapter_versions: tuple[bytes, ...] = ()


@dataclass
class _Inquiry:
    """A step's query, and the reports that answer the query, by rank."""

    query: WeightQuery
    reports: dict[int, WeightReport] = field(default_factory=dict)
    is_answered: bool = False


class _Waiting(NamedTuple):
    """The state of a request that waits for the workers to answer `inquiry`.

    If the request's adapter is still being hashed, the inquiry is repeated until `deadline`.
    """

    inquiry: _Inquiry
    deadline: float


@dataclass
class _Request:
    """A tracked request. `state` starts as None, may be `_Waiting` for reports, and becomes a `Binding`."""

    adapter: Adapter | None
    state: _Waiting | Binding | None = None

    @property
    def binding(self) -> Binding | None:
        return self.state if isinstance(self.state, Binding) and not self.state.epoch.is_retired else None

    def has_other_adapter(self, binding: Binding, report: WeightReport) -> bool:
        """Return True if the reporting worker has a different version of the adapter than `binding`."""
        if self.adapter is None:
            return False
        assumption = Assumption(self.adapter.number, binding.adapter_versions)
        # A request with `reloads` replaces whichever adapter is loaded. A different version therefore matters
        # only if the worker found it in a step that ran this request.
        return assumption in report.refuted if self.adapter.reloads else report.refutes(assumption)


class WeightTracker:
    """The scheduler's view of the workers' weights.

    Args:
        reports: Every worker's report at startup.
        adapter_timeout: Seconds that a request may wait for its adapter to be hashed.

    Attributes:
        model_changes: The number of times that the base model has changed.
    """

    def __init__(self, reports: Iterable[WeightReport], adapter_timeout: float) -> None:
        self._reports = {report.rank: report for report in sorted(reports, key=lambda report: report.rank)}
        self._adapter_timeout = adapter_timeout
        self._epochs = Epochs()
        self._requests: dict[str, _Request] = {}
        self._next = _Inquiry(WeightQuery(step=1))
        self._unanswered: list[_Inquiry] = []
        self._event = Event.NONE  # The highest event that no query has carried yet.
        self._model = self._combine_model()
        self.model_changes = 0

    @property
    def model_digest(self) -> bytes | None:
        """The base model's digest as of the latest reports, or None while the checkpoint is being hashed."""
        return self._model.digest

    @property
    def may_store(self) -> bool:
        """False from the step that has the workers checksum the base model until all have reported."""
        return self._state(Event.RESET) is not _State.VERIFYING

    @property
    def has_event(self) -> bool:
        """True if the weights may have changed, and no step has asked the workers to check them yet."""
        return self._event is not Event.NONE

    def notify(self, event: Event) -> None:
        """Record that the weights may change before the next step."""
        self._event = max(event, self._event)

    def verify(self, request_id: str) -> bool:
        """Return True if the latest reports still describe the weights that a request uses.

        Otherwise, ensure that new reports are requested from the workers, and return False.
        """
        relevant = Event.ADAPTERS if self._requests[request_id].adapter else Event.RESET
        self._next.query.wants_report |= self._event >= relevant
        return self._state(relevant) is _State.VERIFIED

    def _state(self, relevant: Event) -> _State:
        """Return the state of the weights that the event `relevant`, or a higher event, can change."""
        if any(inquiry.query.event >= relevant for inquiry in self._unanswered):
            return _State.VERIFYING
        return _State.SUSPECT if self._event >= relevant else _State.VERIFIED

    def forget_epochs(self) -> None:
        """Discard all epochs, so that new requests get no salt.

        vLLM's caches must be empty, and no request may hold blocks.
        """
        self._epochs.retire_all()
        self._epochs = Epochs()

    # Requests

    def add(self, request_id: str, adapter: Adapter | None) -> None:
        """Start tracking a new request."""
        self._requests[request_id] = _Request(adapter)

    def remove(self, request_id: str) -> None:
        """Stop tracking a request that has finished and has no unsent stores."""
        self._requests.pop(request_id, None)

    def bind(self, request_id: str, now: float) -> Binding | None:
        """Bind a request to the current weights. The request must not hold any device blocks.

        Returns:
            The binding, which stays the same object until its epoch is retired or its digests become known.
            None if the request must wait for the workers' reports. The reports are then requested, and the
            caller retries later.
        """
        request = self._requests[request_id]
        if not self.verify(request_id):
            return None
        if request.binding:
            request.state = self._with_digests(request.binding, request.adapter)
            return request.state
        waiting = request.state if isinstance(request.state, _Waiting) else None
        if waiting and not waiting.inquiry.is_answered:
            return None
        adapter = self._find_adapter(request.adapter, waiting) if request.adapter else None
        is_identified = self.model_digest is not None
        awaits_hash = is_identified and adapter is not None
        if request.adapter and (adapter is None or adapter.digest is None):
            is_identified = False
        # If a digest is missing, query the workers once: the hash may have completed while the engine was
        # idle and sent no reports. Retry only for an adapter, because hashing the base model takes too long.
        if not is_identified and (waiting is None or (awaits_hash and now < waiting.deadline)):
            request.state = _Waiting(self._next, waiting.deadline if waiting else now + self._adapter_timeout)
            self._next.query.wants_report = True
            if request.adapter:
                self._next.query.wanted.add(request.adapter)
            return None

        name = (request.adapter.name, request.adapter.path) if request.adapter else None
        versions, digest = adapter or ((), None)
        epoch = self._epochs.current(name, (self._model.versions, versions))
        request.state = Binding(epoch, is_identified, digest, versions)
        return request.state

    def _with_digests(self, binding: Binding, adapter: Adapter | None) -> Binding:
        """Identify a binding whose checkpoint or adapter has been hashed while the request waited."""
        if binding.is_identified or self.model_digest is None:
            return binding
        if adapter is None or binding.adapter is not None:
            return replace(binding, is_identified=True)
        loaded = self._find_adapter(adapter, None)
        if loaded and loaded.digest and loaded.versions == binding.adapter_versions:
            return replace(binding, is_identified=True, adapter=loaded.digest)
        return binding

    def expected_salt(self, request_id: str) -> str | None:
        """Return the salt of a request's future binding, assuming that its weights turn out unchanged."""
        adapter = self._requests[request_id].adapter
        return self._epochs.latest_salt((adapter.name, adapter.path) if adapter else None)

    def distrust_adapter(self, request_id: str) -> None:
        """Force a new epoch with a new salt for the adapter of a request that runs without a binding.

        Later requests then cannot reuse blocks that an unknown version of the adapter has computed.
        """
        if adapter := self._requests[request_id].adapter:
            self._epochs.current((adapter.name, adapter.path), version=object())

    def _find_adapter(self, adapter: Adapter, waiting: _Waiting | None) -> _Combined | None:
        """Return an adapter's identity over all ranks, or None if some rank has not reported it.

        For an adapter that is not loaded, only the answers to this request's own inquiry are used, because
        the files may have changed since an earlier inquiry.
        """
        identities = []
        for rank, latest in self._reports.items():
            identity = latest.in_memory(adapter)
            if identity is None and waiting and rank in waiting.inquiry.reports:
                identity = waiting.inquiry.reports[rank].answers.get(adapter)
            if identity is None:
                return None
            identities.append(identity)
        return _combine(identities)

    # Steps

    def take_query(self, scheduled: Iterable[str]) -> WeightQuery:
        """Return the query for a step that computes the `scheduled` requests."""
        query = self._next.query
        query.acknowledged = tuple(report.step for report in self._reports.values())
        for request in map(self._requests.__getitem__, scheduled):
            query.computes = True
            if request.adapter and request.binding:
                query.assumed.add(Assumption(request.adapter.number, request.binding.adapter_versions))
        # An event can make the workers checksum their weights, so send it only if the step runs the model or
        # a request needs a report. Any other step may run in the middle of a weight update, or while sleep
        # mode has unmapped the weights.
        if self.has_event and (query.computes or query.wants_report):
            query.event = self._event
            query.wants_report = True
            self._event = Event.NONE
        if query.wants_report:
            self._unanswered.append(self._next)
        self._next = _Inquiry(WeightQuery(step=query.step + 1))
        return query

    def receive(self, reports: Iterable[WeightReport]) -> None:
        """Process the workers' reports, oldest first, and retire the epochs whose weights have changed."""
        for report in reports:
            self._reports[report.rank] = report
            for inquiry in self._unanswered:
                if report.step >= inquiry.query.step:
                    inquiry.reports.setdefault(report.rank, report)
                    inquiry.is_answered = len(inquiry.reports) == len(self._reports)
            for request in self._requests.values():
                if request.binding and request.has_other_adapter(request.binding, report):
                    request.binding.epoch.is_retired = True
        self._unanswered = [inquiry for inquiry in self._unanswered if not inquiry.is_answered]
        model = self._combine_model()
        if model.versions != self._model.versions:
            self._epochs.retire_all()
            self.model_changes += 1
        self._model = model

    def _combine_model(self) -> _Combined:
        identities = [report.model for report in self._reports.values()]
        if any(identity.digest == identity.version for identity in identities):
            # A rank's digest equals its version only after its weights were updated. The update affects the
            # KV of the whole model, so identify every rank by its tensor checksum instead of the checkpoint's
            # hash.
            identities = [Identity(identity.version, identity.version) for identity in identities]
        return _combine(identities)
