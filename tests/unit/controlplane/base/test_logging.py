"""Log formats, levels and redaction."""

import asyncio
import io
import json
import logging
from collections import Counter
from pathlib import Path

import pytest

from controlplane.base.logging import REPEAT_BURST, LogFormat, configure_logging, get_logger
from controlplane.gateway.config.reload import ConfigSource
from controlplane.gateway.config.schema import GatewayConfig
from tests.support.gateway_yaml import EXAMPLE_YAML

pytestmark = pytest.mark.usefixtures("restore_logging")


def configured(fmt: LogFormat = "json", level: str = "info") -> io.StringIO:
    stream = io.StringIO()
    configure_logging("test", fmt=fmt, level=level, stream=stream)  # type: ignore[arg-type]
    return stream


def test_json_lines_carry_event_component_and_fields() -> None:
    early = get_logger("part")
    stream = configured()
    early.warning("Cluster stale", reason="no answer\nin time", revision=7)
    (line,) = stream.getvalue().splitlines()
    event = json.loads(line)
    assert event["event"] == "Cluster stale"
    assert (event["level"], event["program"], event["component"]) == ("warning", "test", "part")
    assert (event["reason"], event["revision"]) == ("no answer\nin time", 7)
    assert event["time"].endswith("Z")


def test_key_value_lines() -> None:
    stream = configured("keyvalue")
    get_logger("part").info("Using cluster mode", hosts=3)
    (line,) = stream.getvalue().splitlines()
    assert 'level=info event="Using cluster mode"' in line
    assert "hosts=3" in line


def test_standard_logging_uses_the_same_format() -> None:
    stream = configured()
    logging.getLogger("asyncio").error("Task failed: %s", "x")
    event = json.loads(stream.getvalue())
    assert (event["event"], event["level"], event["logger"]) == ("Task failed: x", "error", "asyncio")


def test_level_and_secrets() -> None:
    stream = configured(level="warning")
    log = get_logger("part")
    log.info("not shown")
    log.error("shown", join_token="abc", namespace_secret="def", key="visible")
    event = json.loads(stream.getvalue())
    assert event["event"] == "shown"
    assert "abc" not in stream.getvalue()
    assert "def" not in stream.getvalue()
    assert event["key"] == "visible"


def test_traceback_stays_on_one_line() -> None:
    stream = configured()
    try:
        [].pop()
    except IndexError:
        get_logger("part").exception("failed")
    (line,) = stream.getvalue().splitlines()
    assert "IndexError: pop from empty list" in json.loads(line)["exception"]


@pytest.mark.parametrize(("fmt", "level"), [("xml", "info"), ("json", "loud")])
def test_unknown_format_or_level_is_rejected(fmt: str, level: str) -> None:
    with pytest.raises(ValueError, match="choose one of"):
        configure_logging("test", fmt=fmt, level=level)  # type: ignore[arg-type]


def test_repeated_lines_are_limited_without_hiding_others() -> None:
    stream, log = io.StringIO(), get_logger("part")
    configure_logging("test", stream=stream, limit_repeats=True)
    for number in range(50):
        log.warning("failed", serial="A", attempt=number)
        log.info("recovered")
        log.info("progress", keys=number)
        logging.getLogger("library").error("bad request")
    log.warning("failed", serial="B", attempt=0)
    counts = Counter(json.loads(line)["event"] for line in stream.getvalue().splitlines())
    assert counts == {"failed": 11, "recovered": 10, "progress": 50, "bad request": 10}


async def test_reload_keeps_the_repeat_limit(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "gateway.yaml"
    path.write_text(EXAMPLE_YAML)
    source, applied = ConfigSource("test", path), asyncio.Queue[GatewayConfig]()
    source.configure_logging()
    watcher = asyncio.create_task(source.watch(applied.put))
    for _ in range(2 * REPEAT_BURST):
        get_logger("part").warning("failed")
        source.request_reload()
        await applied.get()
    watcher.cancel()
    assert capsys.readouterr().err.count("failed") == REPEAT_BURST


@pytest.mark.parametrize("fmt", ["json", "keyvalue"])
def test_each_line_is_one_write(fmt: LogFormat) -> None:
    """gRPC's threads share stderr, which PYTHONUNBUFFERED leaves without a line buffer."""
    writes: list[str] = []

    class RecordingStream(io.StringIO):
        def write(self, text: str) -> int:
            writes.append(text)
            return len(text)

    configure_logging("test", fmt=fmt, stream=RecordingStream())
    get_logger("part").info("from structlog")
    logging.getLogger("library").info("from logging")
    assert [text[-1] for text in writes] == ["\n", "\n"]
