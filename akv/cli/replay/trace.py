"""Reads JSON Lines traces. A line is a request, as in Mooncake's FAST'25 release, or a conversation."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Annotated, Self, TypeVar

from pydantic import BaseModel, Field, NonNegativeInt, ValidationError, model_validator

BLOCK_TOKENS = 512
CONVERSATION_BLOCK_TOKENS = 64
MAX_PROMPT_TOKENS = 1 << 24
LOCAL_IDS = 1 << 32

_Line = TypeVar("_Line", bound=BaseModel)
_PromptTokens = Annotated[int, Field(gt=0, le=MAX_PROMPT_TOKENS)]
_LocalId = Annotated[int, Field(ge=0, lt=LOCAL_IDS)]


class TraceError(ValueError):
    """A trace is malformed or too short."""


def block_key(block_id: int) -> bytes:
    """Return the 32-byte cache key of a block."""
    return blake2b(block_id.to_bytes(8, "little"), digest_size=32).digest()


class TraceRow(BaseModel, strict=True, frozen=True):
    """One request.

    Attributes:
        timestamp: Arrival time in milliseconds.
        input_length: Prompt length in tokens.
        output_length: Response length in tokens.
        hash_ids: One id per block, which identifies the block and its prefix. The last block may be partial.
    """

    timestamp: NonNegativeInt
    input_length: _PromptTokens
    output_length: NonNegativeInt
    hash_ids: tuple[Annotated[int, Field(ge=0, lt=1 << 64)], ...] = Field(min_length=1)

    @property
    def keys(self) -> list[bytes]:
        """The 32-byte cache keys of the blocks, in prompt order."""
        return [block_key(hash_id) for hash_id in self.hash_ids]

    @model_validator(mode="after")
    def _check_block_count(self) -> Self:
        _check_blocks("hash_ids", len(self.hash_ids), self.input_length, BLOCK_TOKENS)
        return self


class Turn(BaseModel, strict=True, frozen=True):
    """One request of a conversation.

    Attributes:
        t: Seconds since the conversation began.
        input_length: Prompt length in tokens.
        output_length: Response length in tokens, or 0 if unknown.
        hash_ranges: The ids of the prompt's blocks in order, as half-open ranges.
    """

    t: float = Field(ge=0, allow_inf_nan=False)
    input_length: _PromptTokens
    output_length: NonNegativeInt = 0
    hash_ranges: tuple[tuple[_LocalId, _LocalId], ...] = Field(min_length=1)

    @model_validator(mode="after")
    def _check_ranges(self) -> Self:
        lengths = [stop - start for start, stop in self.hash_ranges]
        if min(lengths) <= 0:
            raise ValueError("hash_ranges has a range that does not end after its start")
        _check_blocks("hash_ranges", sum(lengths), self.input_length, CONVERSATION_BLOCK_TOKENS)
        return self


class Conversation(BaseModel, strict=True, frozen=True):
    """The requests of one conversation. Block ids are local to the conversation."""

    requests: tuple[Turn, ...] = Field(min_length=1)


def _check_blocks(field: str, count: int, tokens: int, block_tokens: int) -> None:
    """Raise ValueError unless there is one id per block. The id of a partial last block is optional."""
    fewest = tokens // block_tokens
    most = -(-tokens // block_tokens)
    if count > most:
        raise ValueError(f"{field} has {count} blocks but input_length fills only {most}")
    if count < fewest:
        raise ValueError(
            f"{field} has {count} blocks but input_length needs {fewest} of {block_tokens} tokens"
        )


def read_trace(path: Path, *, limit: int | None = None) -> Iterator[TraceRow]:
    """Yield the first `limit` rows of a Mooncake trace (default: all).

    Raises:
        TraceError: A line is malformed. The message starts with the file name and line number.
        OSError: The file cannot be read.
    """
    return _read_lines(path, TraceRow, limit)


def read_conversations(path: Path) -> Iterator[Conversation]:
    """Yield the conversations of an agentic trace, given its file or folder. See `read_trace` for errors."""
    if path.is_dir():
        path /= "conversations.jsonl"
    return _read_lines(path, Conversation, None)


def _read_lines(path: Path, model: type[_Line], limit: int | None) -> Iterator[_Line]:
    with path.open("rb") as lines:
        numbered = ((number, line) for number, line in enumerate(lines, start=1) if line.strip())
        for number, line in islice(numbered, limit):
            try:
                yield model.model_validate_json(line)
            except ValidationError as error:
                first = error.errors()[0]
                field = ".".join(map(str, first["loc"])) + ": " if first["loc"] else ""
                raise TraceError(f"{path}:{number}: {field}{first['msg']}") from error
