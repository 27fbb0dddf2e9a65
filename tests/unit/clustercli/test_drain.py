"""The wait of `clustercli drain_host`, in virtual time."""

from __future__ import annotations

import pytest

from akv.v1 import cache_pb2 as pb
from clustercli.call import EXIT_UNREACHABLE, CallError
from clustercli.commands.drain import OUTAGE_SECONDS, wait_for_drain
from clustercli.output import to_document
from clustercli.render.cache import host_drained_text


class Timeline:
    """A drain whose state changes at the given seconds. With None, the cluster does not respond."""

    def __init__(self, changes: dict[int, pb.HostDrainState.ValueType | None]) -> None:
        self._states = {0: pb.HOST_DRAIN_STATE_DRAINING, **changes}
        self.now = 0.0

    def wait(self) -> pb.GetHostDrainResponse:
        return wait_for_drain(self._fetch, 120, lambda: self.now, self._sleep)

    def _sleep(self, seconds: float) -> None:
        self.now += seconds

    def _fetch(self) -> pb.GetHostDrainResponse:
        state = self._states[max(time for time in self._states if time <= self.now)]
        if state is None:
            raise CallError("unavailable", EXIT_UNREACHABLE, transient=True)
        return pb.GetHostDrainResponse(host="storage-1", state=state, serials=["L0P0"])


def test_the_wait_shows_progress_and_outlasts_an_election(capsys: pytest.CaptureFixture[str]) -> None:
    timeline = Timeline({30: None, 35: pb.HOST_DRAIN_STATE_DRAINING})
    assert "storage-1" in host_drained_text(to_document(timeline.wait()))
    assert timeline.now == 120
    assert "60 s left" in capsys.readouterr().err


@pytest.mark.parametrize(
    "state", [pb.HOST_DRAIN_STATE_IDLE, pb.HOST_DRAIN_STATE_NO_CARDS, pb.HOST_DRAIN_STATE_NO_RECEIVER]
)
def test_a_useless_wait_ends(state: pb.HostDrainState.ValueType) -> None:
    timeline = Timeline({3: state})
    assert "storage-1" in host_drained_text(to_document(timeline.wait()))
    assert timeline.now == 3


@pytest.mark.parametrize("state", [None, pb.HOST_DRAIN_STATE_NOT_DRAINING])
def test_an_outage_or_an_undo_fails_the_command(state: pb.HostDrainState.ValueType | None) -> None:
    timeline = Timeline({3: state})
    with pytest.raises(CallError):
        timeline.wait()
    assert timeline.now <= 3 + OUTAGE_SECONDS
