"""A pytest plugin that prints the CPU seconds of the costliest test files.

A test file is charged with the CPU time that its pytest worker and the worker's descendants used while the
file ran, including fixtures that later files share. A process that outlives its parent is not counted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator
from contextlib import suppress

import psutil
import pytest

_PROPERTY = "cpu_seconds"
_FILES_SHOWN = 15


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, running or reaped."""
    this = psutil.Process()
    total = 0.0
    for process in [this, *this.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


class CpuReport:
    """Measures CPU time in each pytest worker, and sums it in the process that prints the report."""

    def __init__(self) -> None:
        self._charged = 0.0
        self._by_file: defaultdict[str, float] = defaultdict(float)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        self._charged = cpu_seconds()
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
        yield
        if nextitem is None or nextitem.path != item.path:
            used = cpu_seconds()
            item.user_properties.append((_PROPERTY, used - self._charged))
            self._charged = used

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        for name, seconds in report.user_properties:
            if name == _PROPERTY and isinstance(seconds, float):
                self._by_file[report.fspath] += seconds

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if len(self._by_file) < 2:
            return
        terminalreporter.section("CPU seconds of the costliest files")
        shown = None if terminalreporter.config.get_verbosity() > 0 else _FILES_SHOWN
        for path, seconds in sorted(self._by_file.items(), key=lambda entry: -entry[1])[:shown]:
            terminalreporter.line(f"{seconds:6.0f} {path}")
        terminalreporter.line(f"{sum(self._by_file.values()):6.0f} in all {len(self._by_file)} files")
