"""Reads what the connector has logged."""

import re
from pathlib import Path

from tests.support.model_table.results import LayoutCheckError


def read_chunk_tokens(log_file: Path) -> int:
    """Return the length of a chunk in the engine that started last."""
    return int(re.findall(r"akv: chunks of (\d+) tokens", log_file.read_text())[-1])


def check_log(log_file: Path) -> None:
    """Raise LayoutCheckError if the connector logged an exception."""
    if re.search(r"akv:? .*failed$", log_file.read_text(), re.MULTILINE):
        raise LayoutCheckError(f"the connector logged an exception in {log_file}")
