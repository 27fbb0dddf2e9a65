"""Recorded traces, which tests replay in addition to generated traces if `AKV_TRACES` is their folder."""

from __future__ import annotations

import os
from pathlib import Path

import pytest


def each_trace(pattern: str) -> pytest.MarkDecorator:
    """Parametrize `trace` with None, for a generated trace, and with the recorded ones that match."""
    folder = os.environ.get("AKV_TRACES")
    if folder and not Path(folder).is_dir():
        raise pytest.UsageError(f"AKV_TRACES must name a folder, not {folder}")
    paths = sorted(Path(folder).glob(pattern)) if folder else []
    return pytest.mark.parametrize("trace", [None, *paths], ids=["generated", *(path.stem for path in paths)])
