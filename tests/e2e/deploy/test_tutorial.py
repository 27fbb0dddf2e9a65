"""Runs the commands of docs/get-started/three-hosts.md and compares their output with the page."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.addresses import LoopbackNet
from tests.support.paths import REPO_ROOT
from tests.support.procs import python_environment

pytestmark = [pytest.mark.timeout(700)]

PAGE = REPO_ROOT / "docs/get-started/three-hosts.md"
# About six times the duration on an idle machine.
PAGE_SECONDS = 600
# Stops the tutorial's background jobs even if a command fails.
CLEAN_UP = "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT"
MARK = "@@ block"
_BLOCK = re.compile(r"^```sh\n(.*?)^```$(?:\s*^```text\n(.*?)^```$)?", re.MULTILINE | re.DOTALL)
_EVENT = re.compile(r"N TIME HOST (leader|health|membership|host|card|alarm) \S.*")
# Banners that one slow probe causes. The page's own loops wait until no alarm stands.
_SLOW_PROBE = re.compile(r"WARNING (member-down|service-unreachable|peer-unreachable|card-cli-failed) .*")
# Patterns of output that varies between runs, with their replacements.
_PLACEHOLDERS = (
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UUID"),
    (r"akv1\.\S+", "TOKEN"),
    (r"\b[0-9a-f]{16}\b", "ID"),
    (r"\d{4}-\d\d-\d\d \d\d:\d\d(:\d\d)?Z", "TIME"),
    (r"\d+\.\d (GiB|ms)", r"N \1"),
    (r"\S+ is etcd [\d.]+", "ETCD"),
    # On a slow disk this row wraps over several lines.
    (r"(?m)^.*disk-latency .*$(?:\n {20,}\S.*$)*", "disk-latency"),
    (r"(not )?ready; failed: \d, warnings: \d", "VERDICT"),
    (r" \(leader\)", ""),
    (r"leader host-\d", "leader HOST"),
    (r"host host-3 reports it as stopped|storage service is down.*", "REASON"),
    (r"(?m)^ *\d+  TIME +host-\d ", "N TIME HOST "),
    (r"─+", "─"),
    (r"[ \t]+", " "),
    (r"(?m)^ | $", ""),
)


@dataclass(frozen=True)
class Block:
    """A block of shell commands and its documented output."""

    commands: str
    output: str


def blocks() -> list[Block]:
    found = [Block(*pair) for pair in _BLOCK.findall(PAGE.read_text(encoding="utf-8"))]
    assert len(found) >= 8
    return found


def script(page: list[Block]) -> str:
    """Join the blocks into one script that prints a marker before each."""
    marked = (f"echo '{MARK} {number}'\n{block.commands}" for number, block in enumerate(page))
    # doctor's disk-latency check may fail on a loaded machine.
    text = "\n".join(marked).replace("admin.sock doctor\n", "admin.sock doctor || [ $? = 1 ]\n")
    assert "|| [ $? = 1 ]" in text
    return f"set -eu\n{CLEAN_UP}\n{text}"


def isolate(text: str, directory: Path, prefix: str) -> str:
    """Substitute this test's directory and addresses, and shorten the leader cycle."""
    for original, replacement in (
        ("/tmp/three-hosts", str(directory)),
        ("127.0.1.", prefix),
        ("AWC_METRICS=exporters", "AWC_METRICS=exporters\nAWC_CYCLE_SECONDS=0.5"),
    ):
        assert original in text
        text = text.replace(original, replacement)
    return text


def run(commands: str, output: Path) -> str:
    """Run a script and return its combined stdout and stderr."""
    environment = python_environment({"ETCD_UNSAFE_NO_FSYNC": "true"})  # A slow disk would fail writes.
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    with output.open("w+", encoding="utf-8") as file:
        process = subprocess.Popen(
            ["bash", "-c", commands], stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment
        )
        try:
            code: int | str = process.wait(PAGE_SECONDS)
        except subprocess.TimeoutExpired:
            code = f"timed out after {PAGE_SECONDS} s"
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(30)
        file.seek(0)
        transcript = file.read()
    assert code == 0, f"{code}\n{transcript}"
    return transcript


def normalise(text: str) -> list[str]:
    """Replace varying values with placeholders and drop event lines, whose order varies."""
    for pattern, placeholder in _PLACEHOLDERS:
        text = re.sub(pattern, placeholder, text)
    lines = (line for line in text.splitlines() if not _SLOW_PROBE.fullmatch(line))
    return [line for line in lines if line and not _EVENT.fullmatch(line)]


def test_three_host_tutorial(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    page, directory = blocks(), tmp_path / "three"
    prefix = loopback_net.host(1).removesuffix("1")
    transcript = run(isolate(script(page), directory, prefix), tmp_path / "output")
    transcript = transcript.replace(str(directory), "/tmp/three-hosts").replace(prefix, "127.0.1.")
    parts = re.split(rf"^{MARK} \d+\n", transcript, flags=re.MULTILINE)[1:]
    for block, printed in zip(page, parts, strict=True):
        assert normalise(printed) == normalise(block.output), block.commands
    assert "is healthy: storage service is running" in transcript, "no event for the recovered card"
