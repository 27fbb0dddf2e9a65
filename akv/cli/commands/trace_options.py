"""Options of the commands that process a trace."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from akv.cli.commands.options import file_option, integer_option, size_option
from akv.cli.replay.replayer import MAX_BLOCK_BYTES, MIN_BLOCK_BYTES

DEFAULT_REQUESTS = 1000
MAX_REQUESTS = 10**6
DEFAULT_BLOCK_BYTES = 16384

Trace = Annotated[Path | None, file_option("Mooncake or agentic trace. Default: generated conversations.")]
BlockBytes = Annotated[
    int, size_option(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES, f"Block size. Default: {DEFAULT_BLOCK_BYTES >> 10}K.")
]
Concurrency = Annotated[int, integer_option(1, 10**6, "Agentic conversations that are open at a time.")]
