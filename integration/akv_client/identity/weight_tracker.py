"""Tells the scheduler which weights will compute a request, and when that stops being true. It does no I/O.

1. After an `Event`, requests wait for their lookups. If the base model may have changed, stores wait too.
2. The next step that matters carries a `WeightQuery`, which every worker answers with a `WeightReport`.
3. Each waiting request gets a `Binding`. A change retires the epochs of the requests from before it.

A worker also reports by itself, as when a step has made it load an adapter from files that have changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from akv_client.identity.epochs import Epoch, Epochs
from akv_client.identity.keys import fingerprint
from akv_client.identity.weight_messages import Adapter, Event, Identity, WeightQuery, WeightReport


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
class _Request:
    """The tracker's state of one request.

    Attributes:
        asked_in: The step whose reports it waits for.
        answers: Its adapter in those reports, by rank. Files may change, so no other request uses them.
        deadline: It waits no longer than this for its adapter's hash.
        runs_since: The first step that computed it.
    """

    adapter: Adapter | None
    binding: Binding | None = None
    asked_in: int | None = None
    answers: dict[int, Identity] = field(default_factory=dict)
    deadline: float | None = None
    runs_since: int | None = None

    def has_other_adapter(self, report: WeightReport) -> bool:
        """Return True if a worker has loaded another version of the adapter than the binding names."""
        if self.adapter is None or self.binding is None:
            return False
        has_run = self.runs_since is not None and self.runs_since <= report.step
        if self.adapter.reloads and not has_run:  # It will replace the one in memory.
            return False
        loaded = report.adapters.get(self.adapter.number)
        if loaded is None:
            return False
        versions = self.binding.adapter_versions
        return not versions or versions[report.rank] != loaded.version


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
        self._query = WeightQuery(step=1)
        self._event: Event | None = None
        self._verified_in = 0  # The step whose reports cover the latest event.
        self._checksummed_in = 0  # Likewise for the latest event that concerns the base model.
        self._model = self._combine_model()
        self.model_changes = 0

    @property
    def model_digest(self) -> bytes | None:
        """The base model's content as of the last reports, or None while it is being hashed."""
        return self._model.digest

    @property
    def may_store(self) -> bool:
        """False while the steps run with a base model that the workers have yet to report."""
        return self._answered() >= self._checksummed_in

    @property
    def has_event(self) -> bool:
        """True if `verify` may make the next step checksum the weights."""
        return self._event is not None

    def notify(self, event: Event) -> None:
        """Note that the weights may change before the next step."""
        self._event = max(event, self._event or event)

    def verify(self, request_id: str) -> bool:
        """Return False, and ask for reports, if a request's weights may have changed since the last."""
        if self._requests[request_id].adapter is None and self._event in (None, Event.ADAPTERS):
            return self.may_store
        self._query.wants_report |= self._event is not None
        return self._event is None and self._answered() >= self._verified_in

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
        if request.binding and not request.binding.epoch.is_retired:
            return request.binding
        if request.asked_in is not None and request.asked_in > self._answered():
            return None
        adapter = self._find_adapter(request)
        is_identified = self.model_digest is not None
        if request.adapter and (adapter is None or adapter.digest is None):
            is_identified = False
        if not is_identified and self._should_ask(request, adapter, now):
            self._ask(request, now)
            return None

        name = (request.adapter.name, request.adapter.path) if request.adapter else None
        versions, digest = adapter or ((), None)
        epoch = self._epochs.current(name, (self._model.versions, versions))
        binding = Binding(epoch, is_identified, digest, versions)
        self._requests[request_id] = _Request(request.adapter, binding)
        return binding

    def expected_salt(self, request_id: str) -> str | None:
        """Return the salt of a request's future binding, assuming that its weights turn out unchanged."""
        adapter = self._requests[request_id].adapter
        return self._epochs.latest_salt((adapter.name, adapter.path) if adapter else None)

    def distrust_adapter(self, request_id: str) -> None:
        """Note that a request runs without a binding, so that its adapter's next epoch has a salt."""
        if adapter := self._requests[request_id].adapter:
            self._epochs.current((adapter.name, adapter.path), version=object())

    def _find_adapter(self, request: _Request) -> _Combined | None:
        adapter = request.adapter
        if adapter is None:
            return None
        identities = []
        for report in self._reports.values():
            identity = report.in_memory(adapter) or request.answers.get(report.rank)
            if identity is None:
                return None
            identities.append(identity)
        return _combine(identities)

    def _should_ask(self, request: _Request, adapter: _Combined | None, now: float) -> bool:
        """Ask once, because an idle engine gets no reports. Only an adapter's hash is worth waiting for."""
        if request.deadline is None:
            return True
        return self.model_digest is not None and adapter is not None and now < request.deadline

    def _ask(self, request: _Request, now: float) -> None:
        request.asked_in = self._query.step
        if request.deadline is None:
            request.deadline = now + self._adapter_timeout
        self._query.wants_report = True
        if request.adapter:
            self._query.wanted.add(request.adapter)

    # Steps

    def take_query(self, scheduled: Iterable[str]) -> WeightQuery:
        """Return the query for a step that computes the `scheduled` requests."""
        query = self._query
        self._query = WeightQuery(step=query.step + 1)
        query.acknowledged = tuple(report.step for report in self._reports.values())
        for request in map(self._requests.__getitem__, scheduled):
            query.computes = True
            request.runs_since = request.runs_since or query.step
            if request.adapter and request.binding and not request.binding.epoch.is_retired:
                query.assumed.add((request.adapter.number, request.binding.adapter_versions))
        # Other steps can run during an update, or while the device's memory is unmapped.
        if self._event and (query.computes or query.wants_report):
            query.event = self._event
            query.wants_report = True
            self._event = None
            self._verified_in = query.step
            if query.event >= Event.RESET:
                self._checksummed_in = query.step
        return query

    def receive(self, reports: Iterable[WeightReport]) -> None:
        """Take the workers' reports, oldest first, and retire the epochs that they contradict."""
        for report in reports:
            self._reports[report.rank] = report
            for request in self._requests.values():
                if request.asked_in == report.step and request.adapter in report.answers:
                    request.answers[report.rank] = report.answers[request.adapter]
                if request.binding and request.has_other_adapter(report):
                    request.binding.epoch.is_retired = True
        model = self._combine_model()
        if model.versions != self._model.versions:
            self._epochs.retire_all()
            self.model_changes += 1
        self._model = model

    def _answered(self) -> int:
        return min(report.step for report in self._reports.values())

    def _combine_model(self) -> _Combined:
        identities = [report.model for report in self._reports.values()]
        if any(identity.digest == identity.version for identity in identities):
            # One rank's update changes the KV of all, so the checkpoint of the others says nothing.
            identities = [Identity(identity.version, identity.version) for identity in identities]
        return _combine(identities)
