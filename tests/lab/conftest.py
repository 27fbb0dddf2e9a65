"""These tests run inside the soft-RoCE guest, through `tools/lab roce`."""

from __future__ import annotations

import os

import pytest


def pytest_runtest_setup() -> None:
    if os.environ.get("AKV_ROCE_GUEST") != "1":
        pytest.skip("needs the soft-RoCE guest: run `tools/lab roce`")
