"""Shared by all engine tests: a local cluster with fault injection, and random prompts."""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from akv.cli.local import LocalCard, LocalCluster, LocalGateway, WaitTimeoutError
from akv.v1.cache_pb2 import EngineAnnouncement
from bench.vllm.server import Completion
from controlplane.model.misses import LOOKUP_MISSES, MISS_REASONS
from controlplane.model.token_sources import TOKEN_SOURCES

# A small tier, because every gateway spends CPU time on faulting in its pages.
MEMORY_TIER = {"memory_tier_size": 64 << 20}
NO_MEMORY_TIER = {"memory_tier_size": 0}
GATEWAY_SETTINGS = {"lookup_timeout_ms": 3000, "io_timeout_ms": 30_000, **MEMORY_TIER}
# Long enough that a slow machine causes no miss. The tests that freeze the gateway wait this long.
TIMEOUTS = {"lookup_timeout": 4, "io_timeout": 6}
# For a test that slows down a card, and needs the load although a tiny model would recompute the hit sooner.
ALWAYS_LOAD = {"always_load": True}
WITH_AND_WITHOUT_MEMORY = pytest.mark.parametrize(
    "memory_tier", ["memory", pytest.param("no_memory", marks=pytest.mark.no_memory_tier)], indirect=True
)
_MAX_TRACEBACK_LINES = 80
_RECONNECT_SECONDS = 30


def assert_same_output(actual: Completion, expected: Completion, tolerance: float = 1e-3) -> None:
    assert actual.token_ids == expected.token_ids
    assert actual.logprobs == pytest.approx(expected.logprobs, abs=tolerance)


def assert_no_exception(log: str, marker: str = r"akv:? .*failed$") -> None:
    """Fail if a line matches `marker`, and show only the line before it and the traceback that follows."""
    lines = log.splitlines()
    for number, line in enumerate(lines):
        if re.search(marker, line):
            excerpt = "\n".join(lines[max(0, number - 1) : number + _MAX_TRACEBACK_LINES])
            last_line = re.search(r"(?s:Traceback.*?)(Error|Exception)(: .*)?$", excerpt, re.MULTILINE)
            pytest.fail(excerpt[: last_line.end()] if last_line else excerpt, pytrace=False)


class EngineTestbed:
    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory
        self.random = random.Random()
        self._fault_counts: dict[LocalCard, int] = {}
        self._has_fault = False

    def tokens(self, count: int) -> list[int]:
        return self.random.choices(range(512), k=count)

    def counter(self, name: str) -> int:
        return self.cluster.gateway.status().counters[name]

    def use_memory_tier(self, is_on: bool, size: Mapping[str, int] = MEMORY_TIER) -> None:
        """Turn the memory tier on or off. Restart the gateways that differ, and wait for their clients."""
        for gateway in self.cluster.gateways:
            if (gateway.settings.get("memory_tier_size") != 0) != is_on:
                gateway.settings |= size if is_on else NO_MEMORY_TIER
                self.restart(gateway)

    def restart(self, gateway: LocalGateway) -> None:
        """Restart a gateway, which empties its memory tier, and wait for its cards and its clients."""
        sessions = self._count_sessions(gateway)
        gateway.dataplane.stop()
        gateway.start()
        self.cluster.wait_active()
        with suppress(WaitTimeoutError):  # The count may include an engine that was about to exit.
            self.cluster.wait_until(
                lambda: self._count_sessions(gateway) >= sessions, "the clients", _RECONNECT_SECONDS
            )

    def _count_sessions(self, gateway: LocalGateway) -> int:
        return gateway.status().counters["sessions"]

    def wait_for_memory_tier(self, gateway: LocalGateway | None = None) -> None:
        """Wait until a tier that has had a client has all its pages. Until then, it may skip values."""
        gateway = gateway or self.cluster.gateway

        def has_pages() -> bool:
            counters = gateway.status().counters
            size = counters["memory_tier_bytes"] + counters["memory_tier_ready_bytes"]
            return size > 0.9 * counters["memory_tier_limit_bytes"]

        self.cluster.wait_until(has_pages, "the pages of the memory tier")

    def wait_for_backlog(self) -> None:
        """Wait until the gateways have written their backlogs, unless the test has broken a card."""
        if self._has_fault or not all(card.running for card in self.cluster.cards):
            return
        gateways = [gateway for gateway in self.cluster.gateways if gateway.dataplane.running]
        self.cluster.wait_until(
            lambda: not any(gateway.status().counters["backlog_blocks"] for gateway in gateways),
            "the backlog",
        )

    def misses(self) -> Counter[str]:
        """Return the gateway's missed blocks of prompts by reason.

        All reasons for a lookup's miss are summed as "lookup", because an earlier test may have left a card
        marked as slow, which changes the reason.
        """
        total: Counter[str] = Counter()
        for namespace in self.cluster.gateway.status().namespaces.values():
            for reason in MISS_REASONS:
                total["lookup" if reason in LOOKUP_MISSES else reason] += namespace.counters[f"miss_{reason}"]
        return total

    @contextmanager
    def expect_misses(self, **blocks: int) -> Iterator[Counter[str]]:
        """Require that the body causes exactly these misses by reason. It may add to the yielded counter."""
        before = self.misses()
        expected = Counter(blocks)
        yield expected
        self.cluster.wait_until(
            lambda: (self.misses() - before).total() >= expected.total(), f"the misses {expected}"
        )
        assert self.misses() - before == expected, self.misses() - before

    def prompt_tokens(self) -> Counter[str]:
        """Return the gateways' counts of prompt tokens by source."""
        statuses = (gateway.status() for gateway in self.cluster.gateways)
        counters = [namespace.counters for status in statuses for namespace in status.namespaces.values()]
        return Counter({name: sum(each[f"tokens_{name}"] for each in counters) for name in TOKEN_SOURCES})

    @contextmanager
    def expect_restored(self) -> Iterator[list[int]]:
        """Require that the gateway counts just the restored tokens that the body adds to the yielded list."""

        def restored() -> int:
            return sum(
                namespace.counters["restored_tokens"]
                for gateway in self.cluster.gateways
                for namespace in gateway.status().namespaces.values()
            )

        before = restored()
        tokens: list[int] = []
        yield tokens
        self.cluster.wait_until(lambda: restored() - before >= sum(tokens), f"the restored tokens {tokens}")
        assert restored() - before == sum(tokens), (restored() - before, tokens)

    def announcements(self, namespace: str) -> list[EngineAnnouncement]:
        """Wait until an engine announces a fingerprint in a namespace, and return all its announcements."""

        def announced() -> list[EngineAnnouncement]:
            return [row for row in self.cluster.gateway.status().announcements if row.namespace == namespace]

        self.cluster.wait_until(announced, "an announcement")
        return announced()

    @contextmanager
    def card_fault(self, fault: str) -> Iterator[None]:
        """Inject a fault, such as "retrieve hang", into all cards."""
        for card in self.cluster.cards:
            card.control(f"fault {fault}")
        self._fault_counts = {card: card.stats()["faults"] for card in self.cluster.cards}
        self._has_fault = True
        try:
            yield
        finally:
            self._has_fault = False
            for card in self.cluster.cards:
                if card.running:
                    card.control("fault clear")
            # If the fault opened a circuit breaker, the card stays unused until the gateway's next I/O probe.
            if self.cluster.gateway.dataplane.running and " error" in fault:
                self.cluster.wait_active()

    def affected_cards(self) -> list[LocalCard]:
        """Return the cards on which the injected fault has affected a command."""
        return [card for card, count in self._fault_counts.items() if card.stats()["faults"] > count]

    def wait_for_fault(self) -> LocalCard:
        """Wait until the injected fault affects a command, and return that command's card."""
        self.cluster.wait_until(self.affected_cards, "a command to reach a card")
        return self.affected_cards()[0]

    def recover(self) -> None:
        """Restart or resume the cards and the gateway."""
        for card in self.cluster.cards:
            if not card.running:
                card.start()
        if not self.cluster.gateway.dataplane.running:
            self.cluster.gateway.start()
        self.cluster.gateway.dataplane.resume()
        self.cluster.wait_active()

    @contextmanager
    def stores_on_one_card(self, count: int) -> Iterator[None]:
        """Require that one card receives at least `count` values from the body."""
        before = self.cluster.gateway.puts_by_card()
        yield

        def received() -> bool:
            return any(
                puts - before[card] >= count for card, puts in self.cluster.gateway.puts_by_card().items()
            )

        self.cluster.wait_until(received, "one card to hold the chat")
