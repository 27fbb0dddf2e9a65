"""Injects a seeded sequence of random faults and checks the invariants after each."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from akv.cli.local import LocalClusterError
from tests.support.netns_cluster.checks import (
    CARD_OUT,
    GRACE_SECONDS,
    PLAN_CHANGED,
    LogCursor,
    assert_single_leader,
    logged_at,
)
from tests.support.netns_cluster.faults import (
    INJECTORS,
    Fault,
    Injector,
    leader_suspended_with_etcd,
    prometheus_down,
)
from tests.support.netns_cluster.fixture import FAST, ClusterFixture
from tests.support.netns_cluster.gateway import Gateway, is_fresh
from tests.support.netns_cluster.monitored_host import SCRAPE_SECONDS, WINDOW_SECONDS
from tests.support.netns_cluster.reality import assert_cli_agrees
from tests.support.netns_cluster.traffic import ClusterTraffic
from tests.support.procs import START, wait_until

# Most faults are brief. Some outlast the leader lease and the I/O timeout.
SHORT_SECONDS, LONG_SECONDS, LONG_SHARE = (0.3, 2.0), (5.5, 7.0), 0.2
EVENTS_IN_FAILURE_NOTE = 16
# Metrics lag behind a fault by a scrape, a leader cycle and a few polls. Ping loss additionally lags by the
# ping exporter's window.
STATUS_LAG_SECONDS = SCRAPE_SECONDS + FAST.cycle_seconds + 5 * FAST.poll_ms / 1000
PING_LAG_SECONDS = WINDOW_SECONDS + STATUS_LAG_SECONDS
# Share of faults during which a second one begins.
OVERLAP_SHARE = 0.35
# Seconds for a majority to serve reads again, including a lease expiry on a loaded machine.
QUORUM_TIMEOUT = 30.0


class Stopwatch:
    """Times the phases of one fault."""

    def __init__(self) -> None:
        self._started = self._last = time.monotonic()
        self._laps: list[str] = []

    def lap(self, name: str) -> None:
        now = time.monotonic()
        self._laps.append(f"{name} {now - self._last:.1f}")
        self._last = now

    def __str__(self) -> str:
        return f"{self._last - self._started:.1f} s ({', '.join(self._laps)})"


@dataclass
class RandomRun:
    """A reproducible run: the seed determines the faults, their victims and their durations."""

    cluster: ClusterFixture
    traffic: ClusterTraffic
    seed: int
    history: list[str] = field(default_factory=list)

    def run(self, count: int) -> None:
        """Inject `count` faults. A failure is annotated with the seed and the faults so far."""
        rng = random.Random(self.seed)
        plan = self.cluster.wait_same_plan()
        try:
            for inject in _shuffled(rng, count, self._injectors()):
                self._inject(inject, rng)
                assert self.cluster.wait_same_plan() == plan, "the slot plan changed"
        except (AssertionError, LocalClusterError) as error:
            listed = "\n".join(f"  {number}. {name}" for number, name in enumerate(self.history, start=1))
            error.add_note(f"seed {self.seed}, faults:\n{listed}\n{self._recent_events()}")
            raise

    def _recent_events(self) -> str:
        events = [
            (logged_at(e), h.name, e) for h in self.cluster.members for e in h.logged("health", after=START)
        ]
        events += [(logged_at(e), g.name, e) for g in self.cluster.gateways for e in g.events()]
        last = sorted(events, key=lambda each: each[0])[-EVENTS_IN_FAILURE_NOTE:]
        return "\n".join(f"  {at:.1f} {name}: {json.dumps(event)}" for at, name, event in last)

    def _injectors(self) -> list[Injector]:
        return [
            injector for injector in INJECTORS if self.cluster.monitored or injector is not prometheus_down
        ]

    def _inject(self, inject: Injector, rng: random.Random) -> None:
        logs, reconnects, stopwatch = LogCursor(self.cluster), self._reconnects(), Stopwatch()
        started = time.time()
        hold = rng.uniform(*(LONG_SECONDS if rng.random() < LONG_SHARE else SHORT_SECONDS))
        self.history.append(f"{inject.__name__} …")
        fault = inject(self.cluster, rng)
        if rng.random() < OVERLAP_SHARE:
            self._hold(fault, rng.uniform(0, hold))
            excluded = {inject, leader_suspended_with_etcd}  # there may be no leader now
            second = rng.choice([injector for injector in self._injectors() if injector not in excluded])
            fault = fault.combine(second(self.cluster, rng))
        self.history[-1] = f"{fault.name}, {hold:.1f} s"
        stopwatch.lap("inject")
        self._hold(fault, hold)
        stopwatch.lap("hold")
        if len(fault.members_down) * 2 < len(self.cluster.members):
            self._assert_quorum_available(fault)
        stopwatch.lap("read")
        assert_cli_agrees(self.cluster, fault)
        stopwatch.lap("status")
        self.cluster.heal()
        stopwatch.lap("heal")
        if self.cluster.monitored and fault.may_lose:
            self._wait_for_fresh_metrics(PING_LAG_SECONDS if fault.pings_lost else STATUS_LAG_SECONDS)
            stopwatch.lap("metrics lag")
        self.cluster.wait_no_alarms()
        self._assert_effects(fault, logs, reconnects)
        assert_single_leader(self.cluster, started - GRACE_SECONDS)
        stopwatch.lap("verify")
        slow, self.cluster.slow_waits = self.cluster.slow_waits, []
        print("; ".join([f"{len(self.history)}. {fault.name}: {stopwatch}", *slow]))

    def _hold(self, fault: Fault, seconds: float) -> None:
        """Leave the fault in place while checking that no gateway loses an unaffected card."""
        deadline = time.monotonic() + seconds

        def expired() -> bool:
            for gateway in self.cluster.gateways:
                if gateway.name not in fault.restarted:
                    lost = (
                        self.cluster.serials
                        - gateway.active_cards()
                        - fault.may_lose.get(gateway.name, frozenset())
                    )
                    assert not lost, f"{gateway.name} lost {sorted(lost)} after: {fault.name}"
            return time.monotonic() > deadline

        wait_until(expired, f"the end of {fault.name}", seconds + QUORUM_TIMEOUT)

    def _wait_for_fresh_metrics(self, seconds: float) -> None:
        """Wait until the metrics no longer show the fault, and any card marked sick late is healthy again."""
        time.sleep(seconds)
        self.cluster.wait_healthy()

    def _assert_quorum_available(self, fault: Fault) -> None:
        connected = [gateway for gateway in self.cluster.gateways if gateway.name not in fault.stale]
        self.cluster.wait(
            lambda: all(map(is_fresh, connected)),
            f"the quorum is available despite: {fault.name}",
            QUORUM_TIMEOUT,
        )

    def _assert_effects(self, fault: Fault, logs: LogCursor, reconnects: dict[tuple[str, str], int]) -> None:
        logs.assert_none(PLAN_CHANGED)
        for gateway in self.cluster.gateways:
            allowed = fault.may_lose.get(gateway.name, frozenset())
            for event in logs.events(gateway, CARD_OUT):
                assert event["serial"] in allowed, f"{gateway.name}: {event} after: {fault.name}"
        for (name, serial), count in self._reconnects().items():
            allowed = fault.may_lose.get(name, frozenset())
            same = name in fault.restarted or count == reconnects[name, serial]
            assert same or serial in allowed, f"{name} lost its connection to {serial} after: {fault.name}"
        self.traffic.wait_connected()
        self.traffic.assert_all_hits()
        self.traffic.assert_no_wrong_blocks()

    def _reconnects(self) -> dict[tuple[str, str], int]:
        """Return the reconnect counts by (gateway, serial)."""
        return {(g.name, serial): count for g in self.cluster.gateways for serial, count in _reconnects_of(g)}


def _reconnects_of(gateway: Gateway) -> Iterator[tuple[str, int]]:
    status = gateway.status()
    assert status.cards, f"the dataplane of {gateway.name} is unreachable"
    for card in status.cards:
        yield card.serial, card.metrics["reconnects_total"]


def _shuffled(rng: random.Random, count: int, injectors: list[Injector]) -> Iterator[Injector]:
    """Yield `count` injectors, using each once before repeating any."""
    remaining: list[Injector] = []
    for _ in range(count):
        if not remaining:
            remaining = list(injectors)
            rng.shuffle(remaining)
        yield remaining.pop()
