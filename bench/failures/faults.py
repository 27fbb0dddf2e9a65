"""The five faults. Each gets a system that holds the working set, and returns its measurements by unit."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from bench.failures.damage import flip_values
from bench.failures.report import (
    AFTER,
    DURING,
    FLIP,
    FLIPPED_BYTES,
    FULL,
    HANG,
    KILL,
    METADATA,
    NEW,
    STALL,
    WRONG,
)
from bench.failures.systems import System
from bench.failures.workload import (
    BLOCKS,
    CONVERSATION_BYTES,
    NODE_BYTES,
    NODES,
    WORKING_SET,
    Outcome,
    block_keys,
    block_value,
    hit_percent,
)
from bench.results import BenchmarkError, require

_BASELINE_ATTEMPTS = 3
_PASS_SECONDS = 5.0
_RECOVERY_SECONDS = 15.0
_OVERFILL_SECONDS = 30.0

Measurements = dict[str, float]


def store_working_set(system: System) -> None:
    """Raises BenchmarkError unless the healthy system returns every block intact."""
    for _ in range(_BASELINE_ATTEMPTS):  # On a busy machine, a first request can time out.
        system.run("store", WORKING_SET, _PASS_SECONDS)
        outcomes = system.run("load", WORKING_SET, _PASS_SECONDS)
        require(not _worst(outcomes)[WRONG], "wrong bytes without a fault")
        if hit_percent(outcomes) == 100:
            system.wait_until_persisted(BLOCKS * len(WORKING_SET))
            return
    raise BenchmarkError("misses without a fault; run the comparison on an idle machine")


def flipped_byte(system: System, _seconds: float) -> Measurements:
    conversations = WORKING_SET[:FLIPPED_BYTES]
    flip_values(system.extents(), [block_value(block_keys(each)[BLOCKS // 2]) for each in conversations])
    outcomes = system.run("load", WORKING_SET, _PASS_SECONDS)
    return _worst(outcomes) | {DURING: hit_percent(outcomes)}


def hung_node(system: System, seconds: float) -> Measurements:
    return _outage(system, system.node.suspend, system.node.resume, seconds)


def killed_node(system: System, seconds: float) -> Measurements:
    return _outage(system, system.node.kill, system.restart_node, seconds)


def full_storage(system: System, _seconds: float) -> Measurements:
    """Store new conversations of one and a half times the capacity, then read the newest and the oldest."""
    count = NODES * NODE_BYTES * 3 // 2 // CONVERSATION_BYTES
    conversations = range(WORKING_SET.stop, WORKING_SET.stop + count)
    stores = system.run("store", conversations, _OVERFILL_SECONDS)
    new = system.run("load", conversations[-len(WORKING_SET) :], _PASS_SECONDS)
    old = system.run("load", WORKING_SET, _PASS_SECONDS)
    return _worst([*stores, *new, *old]) | {DURING: hit_percent(old), NEW: hit_percent(new)}


def restarted_metadata(system: System, seconds: float) -> Measurements:
    leader = system.metadata_leader()
    return _outage(system, leader.kill, leader.start, seconds) if leader else {}


def _outage(
    system: System, begin: Callable[[], None], end: Callable[[], None], seconds: float
) -> Measurements:
    """Request the working set during the fault, during the recovery and after it."""
    begin()
    ended = time.monotonic() + seconds
    system.submit("load", WORKING_SET, seconds)
    time.sleep(seconds)
    end()
    during = system.collect()
    recovering = system.run("load", WORKING_SET, _RECOVERY_SECONDS)
    after = system.run("load", WORKING_SET, _PASS_SECONDS)
    hits = {DURING: hit_percent(during, ended), AFTER: hit_percent(after)}
    return _worst([*during, *recovering, *after]) | hits


def _worst(outcomes: Sequence[Outcome]) -> Measurements:
    return {
        WRONG: sum(outcome.wrong_bytes for outcome in outcomes),
        STALL: max(outcome.ended - outcome.started for outcome in outcomes),
    }


FAULTS: dict[str, Callable[[System, float], Measurements]] = {
    FLIP: flipped_byte,
    HANG: hung_node,
    KILL: killed_node,
    FULL: full_storage,
    METADATA: restarted_metadata,
}
