"""A wait for a program's log line sees only the lines after its mark."""

import signal
import sys

import pytest

from tests.support.procs import START, Program, mark_logs

# Logs the same event at the start and for each SIGUSR1, and exits on SIGUSR2.
TICKER = """
import itertools, json, signal
signals = {signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
for number in itertools.count():
    print(json.dumps({"event": "tick", "number": number}), flush=True)
    if signal.sigwait(signals) == signal.SIGUSR2:
        break
"""


def test_line_before_the_mark_does_not_end_a_wait() -> None:
    with Program([sys.executable, "-c", TICKER]) as ticker:
        assert ticker.wait_event("tick", after=START)["number"] == 0

        mark = mark_logs()
        ticker.send_signal(signal.SIGUSR1)
        assert ticker.wait_event("tick", after=mark)["number"] == 1

        mark = mark_logs()
        ticker.send_signal(signal.SIGUSR2)
        with pytest.raises(AssertionError, match="no line 'tick'"):
            ticker.wait_line("tick", after=mark)
        assert len(ticker.events("tick")) == 2
