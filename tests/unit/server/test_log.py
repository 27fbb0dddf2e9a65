"""The lines that `akv serve` relays from its processes."""

import json
import sys

import pytest

from controlplane.base.logging import MAX_LOG_KEYS, get_logger
from controlplane.server.log import LogLine, configure_log, relay
from tests.support.procs import Program

STRAY_OUTPUT = """
import os, subprocess, warnings
from controlplane.server.log import capture_output, configure_log
configure_log({"log_format": "json"}, is_single_server=True)
with capture_output():
    os.write(2, b"native\\n")
    warnings.warn("library")
    subprocess.run(["echo", '{"event": "Opened", "level": "info", "program": "akv-opener"}'], stdout=2)
    raise RuntimeError("bug")
"""


pytestmark = pytest.mark.usefixtures("restore_logging")


def line(event: str, level: str = "info", **fields: object) -> str:
    return json.dumps({"timestamp": 1.5, "level": level, "event": event, **fields})


def test_a_cards_event_keeps_its_level_and_fields(capsys: pytest.CaptureFixture[str]) -> None:
    configure_log({}, is_single_server=True)
    relayed = relay("card A", line("drive_dropped", "error", path="/a"))
    assert relayed == LogLine("drive_dropped (path: /a)", "drive_dropped", {"path": "/a"})
    assert capsys.readouterr().err.endswith(' level=error event=drive_dropped program="card A" path=/a\n')


@pytest.mark.parametrize("text", ["Traceback:", "[1]", '{"event": 1}', line("a", "loud"), "100% %s"])
def test_other_output_becomes_an_event(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    configure_log({"log_format": "json"}, is_single_server=True)
    assert relay("card A", text) == LogLine(text)
    event = json.loads(capsys.readouterr().err)
    assert (event["program"], event["text"]) == ("card A", text)


@pytest.mark.parametrize(
    ("level", "is_single_server", "count"),
    [("info", True, 2), ("info", False, 3), ("debug", True, 3), ("warning", False, 1)],
)
def test_routine_lines_need_a_cluster_or_debug(
    level: str, is_single_server: bool, count: int, capsys: pytest.CaptureFixture[str]
) -> None:
    configure_log({"log_level": level}, is_single_server=is_single_server)
    for text in (line("Plan served"), line("drive_recovered"), line("Plan refused", "warning")):
        relay("child", text)
    assert len(capsys.readouterr().err.splitlines()) == count


def test_a_noisy_child_does_not_suppress_the_servers_lines(capsys: pytest.CaptureFixture[str]) -> None:
    configure_log({}, is_single_server=True)
    for number in range(2 * MAX_LOG_KEYS):
        relay("child", f"noise {number}")
    get_logger("server").warning("Alarm")
    assert "Alarm" in capsys.readouterr().err


def test_the_servers_own_stray_output_has_the_format() -> None:
    with Program([sys.executable, "-c", STRAY_OUTPUT]) as program:
        assert program.wait_exit() == 1
    native, library, *_, opener, crash = map(json.loads, program.lines)
    assert (native["program"], native["text"]) == ("akv", "native")
    assert "library" in library["text"]
    assert opener["program"] == "akv-opener"
    assert "RuntimeError: bug" in crash["exception"]
