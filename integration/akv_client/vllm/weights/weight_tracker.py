"""Tells the scheduler which weights will compute a request, and when that stops being true. It does no I/O.

1. After an `Event`, requests wait for their lookups. If the base model may have changed, stores wait too.
2. The next step that matters carries a `WeightQuery`, which every worker answers with a `WeightReport`.
3. Each waiting request gets a `Binding`. A change retires the epochs of the requests from before it.

A worker also reports by itself, as when a step has made it load an adapter from files that have changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from akv_client.identity.keys import fingerprint
from akv_client.vllm.weights.epochs import Epoch, Epochs
from akv_client.vllm.weights.weight_messages import (
    Adapter,
    Assumption,
    Event,
    Identity,
    WeightQuery,
    WeightReport,
)


class _State(Enum):
    """The scheduler's knowledge of some weights."""

    VERIFIED = auto()  # The latest reports describe the weights.
    SUSPECT = auto()  # An event has occurred, and no step has computed since then.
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
    # Equal ranks count once, so that the parallel sizes do not show.
    return _Combined(versions, digests[0] if len(set(digests)) == 1 else fingerprint(digests))


@dataclass(frozen=True)
class Binding:
    """The weights of one request.

    Attributes:
        is_identified: Their content is known. Otherwise the request bypasses the cache.
        adapter: Its adapter's digest, if it has one.
        adapter_versions: The adapter's version in each rank, or none if they are unknown.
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
    """The inquiry that a request waits for. Until `deadline`, a pending adapter hash causes a new inquiry."""

    inquiry: _Inquiry
    deadline: float


@dataclass
class _Request:
    """A request is new (None), may then be `_Waiting`, and has a `Binding` until its epoch is retired."""

    adapter: Adapter | None
    state: _Waiting | Binding | None = None

    @property
    def binding(self) -> Binding | None:
        return self.state if isinstance(self.state, Binding) and not self.state.epoch.is_retired else None

    def has_other_adapter(self, binding: Binding, report: WeightReport) -> bool:
        """Return True if a worker has used, or would use, another adapter than the binding names."""
        if self.adapter is None:
            return False
        assumption = Assumption(self.adapter.number, binding.adapter_versions)
        # A reloading request replaces the adapter in memory, so only steps that run the request count.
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
        """The base model's content as of the last reports, or None while it is being hashed."""
        return self._model.digest

    @property
    def may_store(self) -> bool:
        """False while the steps run with a base model that the workers have yet to report."""
        return self._state(Event.RESET) is not _State.VERIFYING

    @property
    def has_event(self) -> bool:
        """True if `verify` may make the next step checksum the weights."""
        return self._event is not Event.NONE

    def notify(self, event: Event) -> None:
        """Note that the weights may change before the next step."""
        self._event = max(event, self._event)

    def verify(self, request_id: str) -> bool:
        """Return False, and ask for reports, if a request's weights may have changed since the last."""
        relevant = Event.ADAPTERS if self._requests[request_id].adapter else Event.RESET
        self._next.query.wants_report |= self._event >= relevant
        return self._state(relevant) is _State.VERIFIED

    def _state(self, relevant: Event) -> _State:
        """Return the state of the weights that the event `relevant`, or a higher event, can change."""
        if any(inquiry.query.event >= relevant for inquiry in self._unanswered):
            return _State.VERIFYING
        return _State.SUSPECT if self._event >= relevant else _State.VERIFIED

    def forget_epochs(self) -> None:
        """Start again without salts. The engine's caches must be empty, and no request may hold blocks."""
        self._epochs.retire_all()
        self._epochs = Epochs()

    # Requests

    def add(self, request_id: str, adapter: Adapter | None) -> None:
        """Note a request's arrival."""
        self._requests[request_id] = _Request(adapter)

    def remove(self, request_id: str) -> None:
        """Forget a request that has ended and stores no more."""
        self._requests.pop(request_id, None)

    def bind(self, request_id: str, now: float) -> Binding | None:
        """Return the weights that a request would run with. It must not hold any blocks.

        Returns:
            The same binding as before, unless that has been retired. None if the request must wait for the
            workers' reports, which the next query then asks for.
        """
        request = self._requests[request_id]
        if not self.verify(request_id):
            return None
        if request.binding:
            return request.binding
        waiting = request.state if isinstance(request.state, _Waiting) else None
        if waiting and not waiting.inquiry.is_answered:
            return None
        adapter = self._find_adapter(request.adapter, waiting) if request.adapter else None
        is_identified = self.model_digest is not None
        awaits_hash = is_identified and adapter is not None
        if request.adapter and (adapter is None or adapter.digest is None):
            is_identified = False
        # Ask once, because an idle engine gets no reports. Only an adapter's hash is worth waiting for.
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

    def expected_salt(self, request_id: str) -> str | None:
        """Return the salt of a request's future binding, assuming that its weights turn out unchanged."""
        adapter = self._requests[request_id].adapter
        return self._epochs.latest_salt((adapter.name, adapter.path) if adapter else None)

    def distrust_adapter(self, request_id: str) -> None:
        """Note that a request runs without a binding, so that its adapter's next epoch has a salt."""
        if adapter := self._requests[request_id].adapter:
            self._epochs.current((adapter.name, adapter.path), version=object())

    def _find_adapter(self, adapter: Adapter, waiting: _Waiting | None) -> _Combined | None:
        """An adapter's files may change, so a request uses no answer that another request has got."""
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
        # Other steps can run during an update, or while the device's memory is unmapped.
        if self.has_event and (query.computes or query.wants_report):
            query.event = self._event
            query.wants_report = True
            self._event = Event.NONE
        if query.wants_report:
            self._unanswered.append(self._next)
        self._next = _Inquiry(WeightQuery(step=query.step + 1))
        return query

    def receive(self, reports: Iterable[WeightReport]) -> None:
        """Take the workers' reports, oldest first, and retire the epochs that they contradict."""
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
            # One rank's update changes the KV of all, so the checkpoint of the others says nothing.
            identities = [Identity(identity.version, identity.version) for identity in identities]
        return _combine(identities)
