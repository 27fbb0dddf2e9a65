"""The demo's checks. Each check injects one fault under traffic, and verifies the expected effect."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import NamedTuple

from akv.cli.local import LocalCluster
from akv.cli.local.process import Process, suspend, wait_until
from akv.cli.replay.replayer import Replayer
from akv.cli.replay.traffic import Observation, Traffic
from controlplane.base.programs import free_port, python_module
from controlplane.model.slots import match_slots

POLL_MS = 1000
_MAX_POLLS_TO_JOIN = 2
_NEW_DIALOGS = 100
_CLIENTS_KILLED = 3
_BLOCKS_BEFORE_KILL = 50
_STALE = "Cluster stale"
_RECOVERED = "Cluster answered again"


class Verdict(NamedTuple):
    passed: bool
    detail: str


@dataclass
class FaultChecks:
    """Checks that run in order on one cluster. `log` receives progress messages."""

    cluster: LocalCluster
    traffic: Traffic
    log: Callable[[str], None]

    def __post_init__(self) -> None:
        self._gateway = self.cluster.gateway
        self._initial_fingerprint = self._gateway.plan().fingerprint
        by_card = self.traffic.dialogs_by_card
        self._victim = max(self.cluster.cards, key=lambda card: len(by_card.get(card.serial, ())))
        self._victim_dialogs = by_card[self._victim.serial]

    def card_killed(self) -> Verdict:
        serial = self._victim.serial
        with self.traffic.observe() as observed:
            self._victim.kill()
            self.log(f"card {serial} killed")
            elapsed = self.cluster.wait_until(
                lambda: serial not in self._gateway.routable_cards(), f"{serial} to leave the plan"
            )
        lost = self._victim_dialogs
        return Verdict(
            observed.missed == lost,
            f"{len(observed.missed & lost)} of {len(lost)} dialogs on {serial} missed, and "
            f"{len(observed.missed - lost)} of {len(self.traffic.dialogs) - len(lost)} on other cards; "
            f"out of the plan after {elapsed:.1f} s",
        )

    def card_restarted(self) -> Verdict:
        card = self._victim
        card.device, card.port = "xdp7", free_port(card.address)
        with self.traffic.observe() as during:
            card.start()
            self.log(f"card {card.serial} restarted as {card.device} on port {card.port}")
            elapsed = self.cluster.wait_active()
        with self.traffic.observe() as after:
            same_slots = self._gateway.plan().fingerprint == self._initial_fingerprint
        exclusive = self._victim_dialogs & self.traffic.read_only
        return Verdict(
            during.missed <= exclusive and not after.missed and same_slots,
            f"{len(exclusive - after.missed)} of {len(exclusive)} dialogs stored only there hit again, "
            f"{len((during.missed | after.missed) - exclusive)} others missed; "
            f"active after {elapsed:.1f} s, slots {_change(same_slots)}",
        )

    def card_added(self) -> Verdict:
        with self.traffic.observe() as observed:
            last_unlisted = time.monotonic()
            card = self.cluster.add_card()

            def listed() -> bool:
                nonlocal last_unlisted
                now = time.monotonic()
                if card.serial in self.cluster.hosts[0].card_health():
                    return True
                last_unlisted = now
                return False

            self.cluster.wait_until(listed, f"the cluster to list {card.serial}")
            self.cluster.wait_active()
            polls = (time.monotonic() - last_unlisted) * 1000 / POLL_MS
            for _ in range(_NEW_DIALOGS):
                self.traffic.replayer.client.put([os.urandom(32)], [bytes(self.traffic.replayer.block_bytes)])
        received = card.stats()["keys"]
        slots = {slot.slot: slot.card.serial for slot in self._gateway.plan().slots}
        expected_slots = slots == match_slots(slots.values())
        return Verdict(
            polls <= _MAX_POLLS_TO_JOIN and received > 0 and expected_slots and not observed.missed,
            f"{card.serial} active within {polls:.2f} polls of being listed, received {received} of "
            f"{_NEW_DIALOGS} new dialogs; slots {'as' if expected_slots else 'NOT as'} planned; "
            f"{_misses(observed)}",
        )

    def etcd_suspended(self) -> Verdict:
        slots = self._gateway.plan().slots
        with self.traffic.observe() as observed:
            with ExitStack() as suspended:
                for pid in [host.etcd_pid() for host in self.cluster.hosts]:
                    suspended.callback(os.kill, pid, signal.SIGCONT)
                    suspend(pid)
                self.log("all etcd members suspended")
                stale_after = self._wait_logged(_STALE, after=_RECOVERED)
                self.traffic.wait_pass()
                all_active = len(self._gateway.active_cards()) == len(self.cluster.cards)
            recovered_after = self._wait_logged(_RECOVERED, after=_STALE)
        unchanged = all_active and self._gateway.plan().slots == slots
        return Verdict(
            unchanged and not observed.missed,
            f"{_misses(observed)}; outage logged after {stale_after:.1f} s and recovery after "
            f"{recovered_after:.1f} s; cards {_change(unchanged)}",
        )

    def control_process_killed(self) -> Verdict:
        gateway, plan = self._gateway, self._gateway.plan()
        expected_metrics = {
            ("xkv_gateway_storage_groups_active", ""): len(self.cluster.cards),
            ("xkv_gateway_cluster_slot_plan_info", plan.fingerprint): 1,
        }
        with self.traffic.observe() as observed:
            gateway.control.kill()
            self.log("control process killed")
            self.traffic.wait_pass()
            gateway.status_file.unlink()
            gateway.start()
            self.cluster.wait_until(
                lambda: expected_metrics.items() <= gateway.metrics().items(), "a new status file"
            )
        unchanged = gateway.plan().slots == plan.slots
        return Verdict(
            unchanged and not observed.missed,
            f"{_misses(observed)}; plan {_change(unchanged)} after the restart",
        )

    def clients_killed(self) -> Verdict:
        with self.traffic.observe() as observed:
            reclaimed = [self._kill_client(f"client-{number}") for number in range(_CLIENTS_KILLED)]
        with self._gateway.connect() as client:
            replayer = Replayer(client, self.traffic.replayer.block_bytes)
            for keys in self.traffic.dialogs:
                replayer.serve(keys, store=False)
        return Verdict(
            all(reclaimed) and not observed.missed and replayer.totals.hit_ratio == 1,
            f"{sum(reclaimed) >> 20} MiB reclaimed from {len(reclaimed)} clients; {_misses(observed)}; "
            f"the next client hit {replayer.totals.hit_blocks} of {replayer.totals.blocks} blocks",
        )

    def _kill_client(self, name: str) -> int:
        """Kill a client in mid-transfer, wait until its arena is freed, and return the arena's size."""

        def counter(name: str) -> int:
            return self._gateway.status().counters[name]

        arena_bytes, stored = counter("arena_bytes"), counter("stored")
        command = python_module("akv.cli", "replay", "--loop", "--socket", self._gateway.socket)
        command += ["--namespace", name, "--requests", "50", "--block-bytes", "4096"]
        with Process(name, command, self.cluster.log_dir / f"{name}.log") as client:
            wait_until(
                lambda: counter("stored") > stored + _BLOCKS_BEFORE_KILL,
                f"{name} to write",
                processes=[client],
            )
            held = counter("arena_bytes") - arena_bytes
            client.kill()
        self.cluster.wait_until(
            lambda: counter("arena_bytes") == arena_bytes, f"the arena of {name} to be freed"
        )
        return held

    def _wait_logged(self, message: str, after: str) -> float:
        """Wait until the gateway has logged `message` more recently than `after`, and return the seconds.

        The gateway logs only changes, and on a busy machine it may be stale before an outage begins.
        """

        def is_newer() -> bool:
            log = self._gateway.control.read_log()
            return log.rfind(message) > log.rfind(after)

        return self.cluster.wait_until(is_newer, f"the gateway to log {message!r}")


FAULT_CHECKS = {
    "a killed card costs only its own dialogs": FaultChecks.card_killed,
    "a restarted card serves its dialogs again": FaultChecks.card_restarted,
    "a new card is used within two polls and costs no hits": FaultChecks.card_added,
    "an etcd outage does not affect clients": FaultChecks.etcd_suspended,
    "the dataplane serves without its control process": FaultChecks.control_process_killed,
    "a killed client's memory is reclaimed": FaultChecks.clients_killed,
}


def _misses(observed: Observation) -> str:
    return f"{len(observed.missed)} dialogs missed in {observed.stats.requests} requests"


def _change(unchanged: bool) -> str:
    return "unchanged" if unchanged else "CHANGED"
