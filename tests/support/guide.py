"""Follows sections of the manual as their reader does: types each shell block and compares the output.

A `text` block right after a shell block is its output, in which a line of `...` stands for any lines.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import REPO_ROOT
from tests.support.procs import python_environment, wait_until
from tests.support.runbook import read_section

BLOCK_SECONDS = 400
_STOP_SECONDS = 60
_BLOCK = re.compile(r"^```sh\n(.*?)^```$(?:\s*^```text\n(.*?)^```$)?", re.MULTILINE | re.DOTALL)
_PROMPT = "@@ next command\n"
_ANY_LINES = "..."
_INSTALL_WHEELS = "pip install dist/akv_server-*.whl dist/akv_client-*.whl"


class Terminal:
    """A shell that keeps its variables and jobs between commands, and exits when one fails."""

    def __init__(self, output: Path, shell: subprocess.Popen[bytes]) -> None:
        self.pid = shell.pid
        self._output = output
        self._shell = shell
        self._start = 0

    def type(self, commands: str) -> None:
        """Start the commands without waiting for them."""
        assert self._shell.stdin is not None
        self._start = self._output.stat().st_size
        self._shell.stdin.write(f"{{\n{commands}\n}} </dev/null; printf '{_PROMPT}'\n".encode())

    def wait(self, text: str = _PROMPT) -> str:
        """Return the output of the latest commands once they have exited, or have printed `text`."""

        def has_printed() -> bool:
            assert self._shell.poll() is None, f"a command failed:\n{self._read()}"
            return text in self._read()

        wait_until(has_printed, f"{text!r} in {self._output}", BLOCK_SECONDS)
        return self._read().replace(_PROMPT, "")

    def run(self, commands: str) -> str:
        self.type(commands)
        return self.wait()

    def press_ctrl_c(self) -> str:
        os.killpg(self.pid, signal.SIGINT)
        return self.wait()

    def _read(self) -> str:
        return self._output.read_bytes()[self._start :].decode(errors="replace")


@contextmanager
def open_terminal(directory: Path, wrapper: Sequence[str] = (), **environment: str) -> Iterator[Terminal]:
    """Start a shell in `directory` with our programs on its PATH. On exit, stop the shell and its jobs."""
    variables = python_environment(environment)
    variables["PATH"] = f"{Path(sys.executable).parent}:{variables['PATH']}:/usr/sbin"
    with tempfile.NamedTemporaryFile("ab") as output:
        shell = subprocess.Popen(
            [*wrapper, "bash", "-eu"],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            cwd=directory,
            env=variables,
            start_new_session=True,
        )
        try:
            terminal = Terminal(Path(output.name), shell)
            terminal.run("trap 'kill $(jobs -pr) 2>/dev/null || true; wait' EXIT")
            yield terminal
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGTERM)
            shell.communicate(timeout=_STOP_SECONDS)
            print(Path(output.name).read_text(errors="replace"))


@dataclass(frozen=True)
class Block:
    """Shell commands, and the output that the page shows for them, if any."""

    commands: str
    output: str


class Guide:
    """The blocks of some sections that are still to be run.

    Args:
        text: The sections.
        replace: Maps text of the page, such as a path or an address, to its replacement in this test.
        varying: Patterns of output that differs between runs, with the placeholder of each.
    """

    def __init__(self, text: str, replace: Mapping[str, str], varying: Mapping[str, str]) -> None:
        for original, replacement in replace.items():
            assert original in text
            text = text.replace(original, replacement)
        self.remaining = deque(Block(*pair) for pair in _BLOCK.findall(text))
        shown = len(self.remaining) + sum(bool(block.output) for block in self.remaining)
        assert text.count("```") == 2 * shown, "a block is neither commands nor their output"
        self._varying = varying

    def run(self, terminal: Terminal) -> str:
        """Run the next block, check its output and return it."""
        block = self.remaining.popleft()
        return self._check(block, terminal.run(block.commands))

    def start(self, terminal: Terminal) -> str:
        """Like `run`, for a command that keeps running after the last line that the page shows."""
        block = self.remaining.popleft()
        terminal.type(block.commands)
        last_line = block.output.splitlines()[-1] + "\n"
        # The command may already have logged more, such as an alarm, by the time that its output is read.
        earlier_lines, _, _ = terminal.wait(last_line).partition(last_line)
        return self._check(block, earlier_lines + last_line)

    def poll(self, terminal: Terminal) -> None:
        """Repeat the next block until it succeeds with the page's output."""
        block = self.remaining.popleft()

        def matches() -> bool:
            printed = terminal.run(f"set +e; (set -e\n{block.commands}); status=$?; set -e")
            return terminal.run("echo $status") == "0\n" and self._matches(block, printed)

        wait_until(matches, f"the page's output from {block.commands}", BLOCK_SECONDS, every=3)

    def skip_build(self) -> None:
        """Skip the block that builds akv, which is already built, but check that its make target exists."""
        make, activate = self.remaining.popleft().commands.splitlines()
        assert re.fullmatch(r"make [\w-]+", make)
        subprocess.run([*make.split(), "--dry-run"], cwd=REPO_ROOT, check=True, timeout=_STOP_SECONDS)
        assert activate in (". .venv/bin/activate", _INSTALL_WHEELS)

    def _check(self, block: Block, printed: str) -> str:
        assert self._matches(block, printed), f"{block.commands}printed:\n{printed}and not:\n{block.output}"
        return printed

    def _matches(self, block: Block, printed: str) -> bool:
        expected = self._normalise(block.output) or [_ANY_LINES]
        pattern = "".join(r"(?:.*\n)*" if line == _ANY_LINES else re.escape(f"{line}\n") for line in expected)
        return re.fullmatch(pattern, "".join(f"{line}\n" for line in self._normalise(printed))) is not None

    def _normalise(self, text: str) -> list[str]:
        """Return the lines that are not blank, with placeholders and without the padding of tables."""
        for pattern, placeholder in {**self._varying, "─+": "─"}.items():
            text = re.sub(pattern, placeholder, text, flags=re.MULTILINE)
        return [" ".join(line.split()) for line in text.splitlines() if line.strip()]


@contextmanager
def follow_guide(
    sections: Mapping[str, Sequence[str]], *, replace: Mapping[str, str], varying: Mapping[str, str]
) -> Iterator[Guide]:
    """Open the titled sections of each page in docs, and assert at the end that no block was left out."""
    text = "\n".join(read_section(title, page) for page, titles in sections.items() for title in titles)
    guide = Guide(text, replace, varying)
    yield guide
    assert not guide.remaining, guide.remaining
