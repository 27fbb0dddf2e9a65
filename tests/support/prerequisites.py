"""Skips tests that need root or a program that this machine lacks. In CI they fail instead."""

import os
import shutil
from typing import NoReturn

import pytest


def unavailable(reason: str) -> NoReturn:
    """Skip the current test, or fail it under .ci/run, where a skip would hide lost coverage."""
    if os.environ.get("AKV_CI"):
        pytest.fail(f"{reason}, and CI must not skip this test", pytrace=False)
    pytest.skip(reason)


def require_programs(*names: str) -> None:
    missing = [name for name in names if shutil.which(name) is None]
    if missing:
        unavailable(f"needs {', '.join(missing)} on PATH")


def check_marks(item: pytest.Item) -> None:
    """Apply the marks `root`, `programs` and `unavailable`."""
    if item.get_closest_marker("root") and os.geteuid() != 0:
        unavailable("needs root")
    for mark in item.iter_markers("programs"):
        require_programs(*mark.args)
    for mark in item.iter_markers("unavailable"):
        if reason := mark.args[0]:
            unavailable(reason)
