"""The faults. Each fault function takes a system with a stored working set, and returns results by unit."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from akv.cli.local.process import WaitTimeoutError
from bench.failures.damage import flip_values
from bench.failures.report import (
    AFTER,
    DRAIN,
    DURING,
    FLIP,
    FLIPPED_BYTES,
    FULL,
    HANG,
    KILL,
    METADATA,
    MISSED,
    NEW,
    ROLL,
    STALL,
    WRONG,
)
from bench.failures.systems import System
from bench.failures.workload import (
    BLOCKS,
    CONVERSATION_BYTES,
    CONVERSATIONS,
    NODE_BYTES,
    NODES,
    TURN_SECONDS,
    Outcome,
    block_keys,
    block_value,
    hit_percent,
    select_evenly,
)
from bench.results import BenchmarkError, require

_BASELINE_ATTEMPTS = 3
_PASS_SECONDS = 5.0
_OVERFILL_SECONDS = 30.0
_SECOND_TURN_EVERY = 16  # Conversations.
_MAX_CANDIDATES = 2 * CONVERSATIONS
_DRAIN_TIMEOUT_PER_DOWNTIME = 6
# A request that starts this close to the end of an outage cannot be expected to finish within it.
_LAST_REQUEST_SECONDS = 0.1

Measurements = dict[str, float]


def store_working_set(system: System) -> None:
    """Store the working set. Raises BenchmarkError unless the healthy system returns every block intact."""
    system.working_set = _store_evenly(system)
    for _ in range(_BASELINE_ATTEMPTS):  # On a busy machine, a first request can time out.
        outcomes = system.run("load", system.working_set, _PASS_SECONDS)
        require(not _worst(outcomes)[WRONG], "wrong bytes without a fault")
        if hit_percent(outcomes) == 100:
            return
    raise BenchmarkError("misses without a fault; run the comparison on an idle machine")


def _store_evenly(system: System) -> list[int]:
    """Let the system place conversations until each node has its share, and delete the surplus."""
    locations = {}
    for conversation in range(_MAX_CANDIDATES):
        [outcome] = system.run("store", [conversation], 0)
        if outcome.blocks and (node := system.call("locate", conversation)):
            locations[conversation] = node
        if selected := select_evenly(locations, len(system.nodes)):
            system.wait_until_persisted(BLOCKS * len(locations))
            for surplus in locations.keys() - selected:
                system.call("remove", surplus)
            return selected
    raise BenchmarkError(f"a node got less than its share of the conversations: {locations}")


def flipped_byte(system: System, _seconds: float) -> Measurements:
    """Read everything twice. The second pass shows whether storing again has repaired the damage."""
    conversations = system.working_set[:FLIPPED_BYTES]
    flip_values(system.extents(), [block_value(block_keys(each)[BLOCKS // 2]) for each in conversations])
    first = system.run("load", system.working_set, _PASS_SECONDS)
    second = system.run("load", system.working_set, _PASS_SECONDS)
    return _worst([*first, *second]) | {
        WRONG: max(_worst(first)[WRONG], _worst(second)[WRONG]),
        DURING: hit_percent(first),
        AFTER: hit_percent(second),
    }


def hung_node(system: System, seconds: float) -> Measurements:
    return _single_outage(system, system.nodes[0].suspend, system.nodes[0].resume, seconds)


def killed_node(system: System, seconds: float) -> Measurements:
    return _single_outage(system, system.nodes[0].kill, partial(system.restart_node, 0), seconds)


def rolling_restart(system: System, seconds: float) -> Measurements:
    """Drain each node in turn, and stop it for `seconds` even if its drain has not finished in time."""
    system.call("start_traffic", system.working_set, TURN_SECONDS)
    outages = []
    drain_seconds = []
    for node in range(len(system.nodes)):
        started = time.monotonic()
        with suppress(WaitTimeoutError):
            system.drain(node, _DRAIN_TIMEOUT_PER_DOWNTIME * seconds)
        drain_seconds.append(time.monotonic() - started)
        outages.append(_outage(system, partial(system.stop_node, node), seconds))
        system.restart_node(node)
        system.undo_drain(node)
        time.sleep(TURN_SECONDS)
    return _measure_traffic(system, outages) | {DRAIN: max(drain_seconds)}


def full_storage(system: System, _seconds: float) -> Measurements:
    """Request new conversations of one and a half times the capacity, then read the newest and the oldest.

    Each new conversation misses, and is then stored. Some get a second turn, so that reads compete with the
    stores and the eviction.
    """
    count = NODES * NODE_BYTES * 3 // 2 // CONVERSATION_BYTES
    conversations = range(_MAX_CANDIDATES, _MAX_CANDIDATES + count)
    requests = []
    for number, conversation in enumerate(conversations):
        requests.append(conversation)
        if number and number % _SECOND_TURN_EVERY == 0:
            requests.append(conversation - _SECOND_TURN_EVERY)
    filling = system.run("load", requests, _OVERFILL_SECONDS)
    new = system.run("load", conversations[-CONVERSATIONS:], _PASS_SECONDS)
    old = system.run("load", system.working_set, _PASS_SECONDS)
    return _worst([*filling, *new, *old]) | {DURING: hit_percent(old), NEW: hit_percent(new)}


def restarted_metadata(system: System, seconds: float) -> Measurements:
    leader = system.metadata_leader()
    return _single_outage(system, leader.kill, leader.start, seconds) if leader else {}


def _single_outage(
    system: System, begin: Callable[[], None], end: Callable[[], None], seconds: float
) -> Measurements:
    system.call("start_traffic", system.working_set, TURN_SECONDS)
    time.sleep(_PASS_SECONDS)
    outage = _outage(system, begin, seconds)
    end()
    time.sleep(TURN_SECONDS)
    return _measure_traffic(system, [outage])


def _outage(system: System, begin: Callable[[], None], seconds: float) -> tuple[float, float]:
    """Inject a fault during one request per node, wait `seconds`, and return the start and end times.

    A request takes milliseconds, so a fault at an arbitrary time would rarely interrupt a request.
    """
    system.call("hold", system.working_set[:NODES])
    begin()
    began = time.monotonic()
    system.call("release")
    time.sleep(seconds)
    return began, time.monotonic()


def _measure_traffic(system: System, outages: Sequence[tuple[float, float]]) -> Measurements:
    """Stop the traffic, and request every conversation once more to measure the hits after the recovery."""
    outcomes: list[Outcome] = system.call("stop_traffic")
    during = []
    for began, ended in outages:
        requests = [each for each in outcomes if began <= each.started < ended - _LAST_REQUEST_SECONDS]
        during.append(hit_percent(requests, ended))
    after = system.run("load", system.working_set, _PASS_SECONDS)
    outcomes += after
    return _worst(outcomes) | {
        DURING: statistics.mean(during),
        AFTER: hit_percent(after),
        MISSED: sum(BLOCKS - each.blocks for each in outcomes),
    }


def _worst(outcomes: Sequence[Outcome]) -> Measurements:
    return {
        WRONG: sum(outcome.wrong_bytes for outcome in outcomes),
        STALL: max(outcome.ended - outcome.started for outcome in outcomes),
    }


FAULTS: dict[str, Callable[[System, float], Measurements]] = {
    FLIP: flipped_byte,
    HANG: hung_node,
    KILL: killed_node,
    ROLL: rolling_restart,
    FULL: full_storage,
    METADATA: restarted_metadata,
}
