"""A real Prometheus for tests: the one on PATH, or Debian's package unpacked privately."""

from __future__ import annotations

import functools
import os
import shutil
import ssl
import subprocess
import tempfile
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

from tests.support.paths import REPO_ROOT
from tests.support.prerequisites import unavailable
from tests.support.procs import DEFAULT_TIMEOUT, Program

PORT = 9090
RULES_FILE = REPO_ROOT / "deploy/helm/akv/files/alerts.yaml"
_SERVER = Path("usr/bin/prometheus")
_TOOL = Path("usr/bin/promtool")


@functools.cache
def prometheus_program() -> Path:
    """Return the Prometheus binary, downloading it on first use."""
    on_path = shutil.which("prometheus")
    return Path(on_path) if on_path is not None else _extracted() / _SERVER


def promtool() -> Path:
    """Return the promtool binary."""
    on_path = shutil.which("promtool")
    return Path(on_path) if on_path is not None else _extracted() / _TOOL


def run_promtool(*arguments: str | Path, stdin: str = "") -> None:
    """Run promtool and assert that it succeeds."""
    result = subprocess.run(
        [promtool(), *arguments],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=DEFAULT_TIMEOUT,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr


def scrape_checked(endpoint: str, tls: ssl.SSLContext | None = None) -> str:
    """Return the metrics at HOST:PORT, which must pass `promtool check metrics`."""
    url = f"{'https' if tls else 'http'}://{endpoint}/metrics"
    with urllib.request.urlopen(url, timeout=DEFAULT_TIMEOUT, context=tls) as response:
        text: str = response.read().decode()
    run_promtool("check", "metrics", stdin=text)
    return text


def alert_rules() -> list[dict[str, Any]]:
    return [rule for group in yaml.safe_load(RULES_FILE.read_text())["groups"] for rule in group["rules"]]


def _extracted() -> Path:
    """Extract Debian's package into the user's cache directory, unless it is already there."""
    root = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "akv" / "prometheus"
    if (root / _SERVER).exists():
        return root
    if shutil.which("apt-get") is None:
        unavailable("needs prometheus and promtool on PATH, or apt-get to download them")
    root.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=root.parent) as work:
        run = functools.partial(subprocess.run, cwd=work, timeout=300, check=True)
        Path(work, "lists/partial").mkdir(parents=True)
        apt = [
            "apt-get",
            "-qq",
            f"-oDir::State::lists={work}/lists",
            f"-oDir::Cache={work}",
            "-oAPT::Sandbox::User=root",
        ]
        run([*apt, "update"])
        run([*apt, "download", "prometheus"])
        run(["dpkg-deb", "-x", *Path(work).glob("*.deb"), "root"])
        try:
            Path(work, "root").rename(root)
        except OSError:
            if not (root / _SERVER).exists():  # a parallel test run may have finished first
                raise
    return root


def start_prometheus(
    directory: Path,
    address: str,
    data: Path,
    wrap_command: Callable[[list[str]], list[str]] = lambda argv: argv,
) -> Program:
    """Start Prometheus with `directory`/prometheus.yml, without waiting for it.

    `wrap_command` can adapt the command line, for example to enter a network namespace.
    """
    command = [str(prometheus_program()), f"--config.file={directory / 'prometheus.yml'}"]
    command += [f"--web.listen-address={address}:{PORT}", f"--storage.tsdb.path={data}", "--log.level=warn"]
    return Program(wrap_command(command), name="prometheus")


def is_ready(address: str) -> bool:
    """Return True if Prometheus at `address` is ready."""
    try:
        with urllib.request.urlopen(f"http://{address}:{PORT}/-/ready", timeout=2) as response:
            return int(response.status) == 200
    except OSError:
        return False
