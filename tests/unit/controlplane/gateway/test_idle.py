"""A gateway's judgement of whether it is idle."""

from __future__ import annotations

from akv.v1 import dataplane_pb2
from controlplane.gateway.traffic import IDLE_SECONDS, IdleDetector, Reading


def test_a_pause_between_turns_is_not_idle() -> None:
    detector = IdleDetector()
    status = dataplane_pb2.GetStatusResponse()
    assert detector.is_idle(Reading(status, 0))
    for start, counter in ((1000, "prompt_blocks"), (2000, "bytes_read"), (3000, "bytes_written")):
        status.namespaces["chat"].counters[counter] += 1
        idle = [detector.is_idle(Reading(status, start + pause)) for pause in (0, 45, IDLE_SECONDS)]
        assert idle == [False, False, True]


def test_only_the_first_traffic_after_an_idle_period_is_reported_at_once() -> None:
    detector = IdleDetector()
    status = dataplane_pb2.GetStatusResponse()

    def is_urgent(now: float, blocks: int) -> bool:
        status.namespaces["chat"].counters["prompt_blocks"] += blocks
        detector.is_idle(Reading(status, now))
        return detector.has_first_traffic

    assert [is_urgent(0, 1), is_urgent(2, 0), is_urgent(4, 1)] == [True, False, True]
    assert [is_urgent(now, 1) for now in range(6, 206, 2)] == [True] * 8 + [False] * 92
    assert is_urgent(206 + IDLE_SECONDS, 1)
