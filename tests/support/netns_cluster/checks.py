"""Invariants that hold while the control path is broken."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from controlplane.model.slots import match_slots
from tests.support.netns_cluster.console import cards_of
from tests.support.netns_cluster.fixture import ClusterFixture
from tests.support.netns_cluster.gateway import Gateway
from tests.support.netns_cluster.host import StorageHost
from tests.support.netns_cluster.traffic import ClusterTraffic
from tests.support.procs import ARRIVED, START, mark_logs

CARD_OUT, CARD_IN = "Cluster card out of service", "Cluster card in service"
STALE, RECOVERED = "Cluster stale", "Cluster answered again"
PLAN_CHANGED = "Cluster slot plan changed"
# Time for a deposed leader to finish work in progress.
GRACE_SECONDS = 3.0
_DISRUPTIONS = (CARD_OUT, PLAN_CHANGED, "Cluster card forgotten")


class LogCursor:
    """Gives access to the events that gateways log after its creation."""

    def __init__(self, cluster: ClusterFixture) -> None:
        self._cluster = cluster
        self._mark = mark_logs()

    def events(self, gateway: Gateway, *names: str) -> list[dict[str, Any]]:
        return [event for event in gateway.events(after=self._mark) if event.get("event") in names]

    def wait_all(self, name: str, serial: str = "") -> list[dict[str, Any]]:
        """Wait until every gateway has logged the event, and return each gateway's first match."""

        def first(gateway: Gateway) -> dict[str, Any] | None:
            events = self.events(gateway, name)
            return next((event for event in events if not serial or event.get("serial") == serial), None)

        description = f"every gateway logs {name!r} {serial}".rstrip()
        return [
            self._cluster.wait(partial(first, gateway), description) for gateway in self._cluster.gateways
        ]

    def assert_none(self, *names: str) -> None:
        for gateway in self._cluster.gateways:
            assert not self.events(gateway, *names), gateway.name


@contextmanager
def expect_no_impact(cluster: ClusterFixture, traffic: ClusterTraffic) -> Iterator[LogCursor]:
    """Assert that no card leaves service, no slot moves and every request hits in full."""
    plan, logs = cluster.wait_same_plan(), LogCursor(cluster)
    with traffic.expect_all_hits():
        yield logs
        assert cluster.all_gateways_use(cluster.serials), cluster.describe()
    logs.assert_none(*_DISRUPTIONS)
    assert {gateway.fingerprint() for gateway in cluster.gateways} == {plan}


def wait_logged_state(cluster: ClusterFixture, state: str) -> None:
    """Wait until `state`, which is STALE or RECOVERED, is the newer of the two in every gateway's log.

    A `LogCursor` can miss the event: a gateway logs only changes, and on a busy machine it may be stale
    before the fault begins.
    """

    def logged_state(gateway: Gateway) -> str | None:
        names = (event.get("event") for event in reversed(gateway.events()))
        return next((name for name in names if name in (STALE, RECOVERED)), None)

    cluster.wait(
        lambda: all(logged_state(gateway) == state for gateway in cluster.gateways),
        f"every gateway last logged {state!r}",
    )


def is_stale(gateway: Gateway) -> bool:
    return gateway.metrics().get(("xkv_gateway_cluster_answered", "")) == 0.0


def active_in_status(gateway: Gateway) -> set[str]:
    name = "xkv_gateway_storage_group_active"
    return {label for (metric, label), value in gateway.metrics().items() if metric == name and value == 1.0}


def new_serial(serials: set[str], *, displaces: bool) -> str:
    """Find a serial that does or does not take the slot of an existing card."""
    before = match_slots(serials).items()
    candidates = (f"L3P{number}" for number in range(1000))
    return next(
        serial for serial in candidates if (before <= match_slots([*serials, serial]).items()) != displaces
    )


def assert_expected_slots(cluster: ClusterFixture) -> None:
    expected = match_slots(cluster.serials)
    cluster.wait_same_plan()
    assert {_slot_of(cluster, serial): serial for serial in cluster.serials} == expected
    for gateway in cluster.gateways:
        assert {slot.slot: slot.card.serial for slot in gateway.plan().slots} == expected


def _slot_of(cluster: ClusterFixture, serial: str) -> int | None:
    document = cluster.get_cluster()
    card = cards_of(document).get(serial) if document else None
    return int(card["slot"]) if card else None


def logged_at(event: dict[str, Any]) -> float:
    """Return the Unix time at which the test received a log line. The process's own clock may be skewed."""
    return float(event[ARRIVED])


def assert_single_leader(cluster: ClusterFixture, since: float = 0.0) -> None:
    """Assert that no host acted as leader after another was elected.

    A leader that resumes from a suspension gets a grace period to notice that it lost its lease. Events
    before the Unix time `since` are ignored.
    """
    elected: list[tuple[float, str]] = []
    for host in cluster.members:
        elected += [(logged_at(event), host.name) for event in host.logged("leadership won", after=START)]
    elected.sort()
    for host in cluster.members:
        for event in host.logged("health", "cycle", after=START):
            now = logged_at(event)
            if now >= since and _acts_as_leader(event):
                _assert_leader(host, elected, event, now)


def _acts_as_leader(event: dict[str, Any]) -> bool:
    return event["event"] == "health" or str(event["summary"]).startswith("leading")


def _assert_leader(
    host: StorageHost, elected: list[tuple[float, str]], event: dict[str, Any], now: float
) -> None:
    settled = [(at, name) for at, name in elected if at < now - GRACE_SECONDS]
    since, leader = settled[-1] if settled else (0.0, host.name)
    resumed = any(0 <= now - at <= GRACE_SECONDS for at in host.resumed_at)
    assert leader == host.name or resumed or _won_since(elected, host.name, since, now), (
        f"{host.name} logged {event} while {leader} leads"
    )


def _won_since(elected: list[tuple[float, str]], name: str, since: float, now: float) -> bool:
    return any(since <= at <= now and winner == name for at, winner in elected)
