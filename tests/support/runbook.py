"""Executes the shell blocks of a runbook in docs/cluster/recover.md, unchanged and in order."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster_hosts import ClusterHost
from tests.support.paths import REPO_ROOT
from tests.support.procs import python_environment, wait_until

BLOCK_SECONDS = 300
_BLOCK = re.compile(r"^```sh\n# On (\S+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def read_section(title: str, pattern: str) -> str:
    """Return the text under the second-level heading `title` of a page that matches `pattern` in docs."""
    pages = (page.read_text(encoding="utf-8") for page in (REPO_ROOT / "docs").glob(pattern))
    (section,) = (part for page in pages for part in page.split("\n## ") if part.startswith(f"{title}\n"))
    return section


class Runbook:
    """The shell blocks of one runbook. A comment in each block specifies the machine that runs it.

    A machine that is not in `hosts` has no admin socket.
    """

    def __init__(self, title: str, hosts: Mapping[str, ClusterHost], directory: Path) -> None:
        text = read_section(title, "cluster/recover.md")
        self.remaining: deque[tuple[str, str]] = deque(_BLOCK.findall(text))
        assert len(self.remaining) == text.count("```sh"), "a block does not name its machine"
        self._hosts = hosts
        self._directory = directory
        self._current = ("", "")

    def step(self, variables: Mapping[str, object] | None = None, *, typed: str = "", code: int = 0) -> str:
        """Run the next block with `typed` as input, check its exit code, and return all its output."""
        self._current = self.remaining.popleft()
        return self.repeat(variables, typed=typed, code=code)

    def repeat(
        self, variables: Mapping[str, object] | None = None, *, typed: str = "", code: int = 0, on: str = ""
    ) -> str:
        """Run the latest block again, optionally `on` another machine."""
        done = self._run(variables, typed, on)
        assert done.returncode == code, done.stdout
        return done.stdout.strip()

    def poll(self, *patterns: str, code: int = 0) -> str:
        """Like `step`, but repeat the block until it exits with `code` and its output has all `patterns`.

        Alarms and member states come from health probes with short timeouts, so a single sample may be wrong
        on a loaded machine.
        """
        self._current = self.remaining.popleft()

        def probe() -> subprocess.CompletedProcess[str] | None:
            done = self._run(None, "", "")
            matches = done.returncode == code and all(re.search(pattern, done.stdout) for pattern in patterns)
            return done if matches else None

        return wait_until(probe, f"exit code {code} and {patterns} from {self._current}").stdout.strip()

    def _run(
        self, variables: Mapping[str, object] | None, typed: str, on: str
    ) -> subprocess.CompletedProcess[str]:
        machine, script = self._current
        environment = python_environment({name: str(value) for name, value in (variables or {}).items()})
        environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}:/usr/sbin"
        command = ["bash", "-euo", "pipefail", "-c", script]
        if (host := self._hosts.get(on or machine)) is not None:
            environment["CLUSTERCLI_HOST"] = host.cli_target
            command = host.wrap_command(command)
        done = subprocess.run(
            command,
            input=typed,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=environment,
            cwd=self._directory,
            timeout=BLOCK_SECONDS,
            check=False,
        )
        print(f"{on or machine}$ {script}{done.stdout}")
        return done


@contextmanager
def follow_runbook(title: str, hosts: Mapping[str, ClusterHost], directory: Path) -> Iterator[Runbook]:
    """Open a runbook whose commands run in `directory`, and assert that none was left out."""
    runbook = Runbook(title, hosts, directory)
    yield runbook
    assert not runbook.remaining, runbook.remaining
