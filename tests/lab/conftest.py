"""These tests run inside the soft-RoCE guest, through `tools/lab roce`."""

from __future__ import annotations

import os

import pytest

# The guest has one CPU, so by default a card would never move an RDMA queue to another thread.
os.environ.setdefault("AKV_SOFTCARD_THREADS", "3")


def pytest_runtest_setup() -> None:
    if os.environ.get("AKV_ROCE_GUEST") != "1":
        pytest.skip("needs the soft-RoCE guest: run `tools/lab roce`")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Show a failure at once, because a later crash of the guest would lose the summary."""
    if report.failed:
        print(f"\n{report.longreprtext}")
