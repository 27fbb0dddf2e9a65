"""Measure the time from a fault until both gateways of a three-host cluster have reacted. Needs root."""

from __future__ import annotations

import argparse
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tests.hosts import namespace_skip_reason
from tests.support.netns_cluster.checks import RECOVERED, STALE, LogCursor
from tests.support.netns_cluster.fixture import PRODUCTION, ClusterFixture, three_host_cluster
from tests.support.netns_cluster.host import CardSpec, StorageHost

_VICTIM, _NEW_CARD = "L1P0", "L3P0"
_SCENARIOS = (
    "card_killed",
    "card_suspended",
    "card_sick",
    "card_added",
    "host_added",
    "leader_killed",
    "member_replaced",
    "quorum_lost",
)


class Scenarios:
    """Injects faults and collects the reaction times in `seconds`, by event."""

    def __init__(self, cluster: ClusterFixture) -> None:
        self.seconds: dict[str, list[float]] = {}
        self._cluster = cluster
        self._host = cluster.hosts["storage-2"]
        self._all_cards = cluster.serials
        self._survivors = cluster.serials - {_VICTIM}

    def card_killed(self) -> None:
        with self._timed("card killed: out of use", self._using(self._survivors)):
            self._host.cards[_VICTIM].kill()
        gateways = self._cluster.gateways
        self._cluster.wait(
            lambda: all(_VICTIM not in gateway.routable_cards() for gateway in gateways), "new plans"
        )
        with self._timed("card restarted: in use", self._using(self._all_cards)):
            self._host.start_card(self._host.specs[_VICTIM])

    def card_suspended(self) -> None:
        with (
            self._cluster.traffic(),
            self._timed("card hangs under load: out of use", self._using(self._survivors)),
        ):
            self._host.suspend(self._host.cards[_VICTIM].pid)

    def card_sick(self) -> None:
        with self._timed("card reported sick: out of use", self._using(self._survivors)):
            self._host.report_sick(_VICTIM)
        with self._timed("card healthy again: in use", self._using(self._all_cards)):
            self._host.restore_card_cli()

    def card_added(self) -> None:
        with self._extra_host() as host:
            self._cluster.join(host)
            with self._timed("new card: in use", self._using(self._all_cards | {_NEW_CARD})):
                host.start_card(CardSpec(_NEW_CARD))

    def host_added(self) -> None:
        with self._extra_host() as host:
            host.start_card(CardSpec(_NEW_CARD))
            with self._timed("host added: its card in use", self._using(self._all_cards | {_NEW_CARD})):
                self._cluster.join(host)

    def leader_killed(self) -> None:
        leader = self._cluster.leader()

        def replaced() -> bool:
            document = self._cluster.get_cluster()
            return document is not None and document["leader"] not in ("", leader.name)

        with self._timed("leader killed: new leader elected", replaced):
            leader.running.kill()

    def member_replaced(self) -> None:
        def voter_ids() -> set[str]:
            document = self._cluster.console.get_members(self._cluster.members[0])
            members = document["members"] if document else []
            return {member["member_id"] for member in members if member["started"] and not member["learner"]}

        before = self._cluster.wait(voter_ids, "the member list")
        with self._timed(
            "etcd data lost: member replaced",
            lambda: voter_ids() - before and self._cluster.console.etcd_healthy(self._host),
        ):
            self._host.lose_disk()

    def quorum_lost(self) -> None:
        victims, logs = self._cluster.members[1:], LogCursor(self._cluster)

        def logged(event: str) -> Callable[[], bool]:
            return lambda: all(logs.events(gateway, event) for gateway in self._cluster.gateways)

        with self._timed(f"quorum lost: gateways log {STALE}", logged(STALE)):
            for host in victims:
                host.running.kill()
        with self._timed(f"quorum restored: gateways log {RECOVERED}", logged(RECOVERED)):
            self._cluster.start_hosts(victims)

    def _using(self, serials: set[str]) -> Callable[[], bool]:
        return lambda: self._cluster.all_gateways_use(serials)

    @contextmanager
    def _timed(self, event: str, reached: Callable[[], object]) -> Iterator[None]:
        """Measure from the start of the block until `reached` is true."""
        started = time.monotonic()
        yield
        self._cluster.wait(reached, event, 120.0, 0.01)
        self.seconds.setdefault(event, []).append(time.monotonic() - started)
        print(f"{event}: {self.seconds[event][-1]:.2f} s", file=sys.stderr)

    @contextmanager
    def _extra_host(self) -> Iterator[StorageHost]:
        cluster = self._cluster
        host = cluster.hosts.get("storage-4") or cluster.add_host("storage-4")
        yield host
        cluster.members.remove(host)
        cluster.console.cli(cluster.members[0], "remove_node", "-n", host.name, "--forget-cards").document()
        host.remove_cards()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--repeat", type=int, default=5, help="samples per scenario")
    parser.add_argument("--cycle", type=float, default=PRODUCTION.cycle_seconds, help="AWC_CYCLE_SECONDS")
    parser.add_argument("--poll-ms", type=int, default=PRODUCTION.poll_ms, help="cluster_poll_ms")
    parser.add_argument("--only", nargs="+", choices=_SCENARIOS, default=_SCENARIOS, help="scenarios to run")
    options = parser.parse_args()
    if problem := namespace_skip_reason():
        sys.exit(problem)
    intervals = replace(PRODUCTION, cycle_seconds=options.cycle, poll_ms=options.poll_ms)
    with (
        tempfile.TemporaryDirectory() as directory,
        three_host_cluster(Path(directory), intervals) as cluster,
    ):
        scenarios = Scenarios(cluster)
        for name in options.only * options.repeat:
            cluster.heal()
            time.sleep(random.uniform(0, options.cycle))  # Sample all phases of the leader's cycle.
            getattr(scenarios, name)()
    print(f"{intervals}\n\n| event | median, s | range, s |\n| --- | --- | --- |")
    for event, seconds in scenarios.seconds.items():
        print(f"| {event} | {statistics.median(seconds):.2f} | {min(seconds):.2f} to {max(seconds):.2f} |")


if __name__ == "__main__":
    main()
