"""Marks in the log file of an engine, which keeps the lines of earlier tests and earlier starts."""

from __future__ import annotations

from akv.cli.local.process import DEFAULT_TIMEOUT, Process, wait_until


class LogMark:
    """The current end of a process's log file, as `procs.mark_logs` is for a `Program`.

    Take the mark before the action whose log line the test expects. The process need not have started.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._offset = process.log_file.stat().st_size if process.log_file.exists() else 0

    def read(self) -> str:
        """Return what the process has logged since the mark."""
        return self._process.log_file.read_bytes()[self._offset :].decode(errors="replace")

    def wait_line(self, text: str, seconds: float = DEFAULT_TIMEOUT) -> str:
        """Return the first line that follows the mark and contains `text`.

        Raises:
            LocalClusterError: The process crashed, or `seconds` passed, without such a line.
        """
        return wait_until(
            lambda: next((line for line in self.read().splitlines() if text in line), None),
            f"the line {text!r} in {self._process.log_file}",
            seconds,
            [self._process],
        )
