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
