"""Request traces in the JSON Lines format of the Mooncake FAST'25 release."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Annotated, Self

from pydantic import BaseModel, Field, NonNegativeInt, PositiveInt, ValidationError, model_validator

BLOCK_TOKENS = 512


class TraceError(ValueError):
    """A trace is malformed or too short."""


class TraceRow(BaseModel, strict=True, frozen=True):
    """One request.

    Attributes:
        timestamp: Arrival time in milliseconds.
        input_length: Prompt length in tokens.
        output_length: Response length in tokens.
        hash_ids: One id per block, identifying the whole prefix up to it. The last block may be partial.
    """

    timestamp: NonNegativeInt
    input_length: PositiveInt
    output_length: NonNegativeInt
    hash_ids: tuple[Annotated[int, Field(ge=0, lt=1 << 64)], ...] = Field(min_length=1)

    @property
    def keys(self) -> list[bytes]:
        """The 32-byte cache keys of the blocks, in prompt order."""
        return [blake2b(hash_id.to_bytes(8, "little"), digest_size=32).digest() for hash_id in self.hash_ids]

    @model_validator(mode="after")
    def _check_block_count(self) -> Self:
        blocks = -(-self.input_length // BLOCK_TOKENS)
        if len(self.hash_ids) > blocks:
            raise ValueError(f"hash_ids has {len(self.hash_ids)} blocks but input_length fills only {blocks}")
        return self


def read_trace(path: Path, *, limit: int | None = None) -> Iterator[TraceRow]:
    """Yield the first `limit` rows of a trace (default: all).

    Raises:
        TraceError: A line is malformed. The message starts with the file name and line number.
        OSError: The file cannot be read.
    """
    with path.open("rb") as lines:
        for number, line in enumerate(islice(lines, limit), start=1):
            try:
                yield TraceRow.model_validate_json(line)
            except ValidationError as error:
                first = error.errors()[0]
                field = "".join(f"{name}: " for name in first["loc"][:1])
                raise TraceError(f"{path}:{number}: {field}{first['msg']}") from error


def locate_trace() -> Path | None:
    """Return Mooncake's conversation trace if it is in `../shared/traces`, next to the repository."""
    path = (Path(__file__).parent / "../../../shared/traces/conversation_trace.jsonl").resolve()
    return path if path.is_file() else None
