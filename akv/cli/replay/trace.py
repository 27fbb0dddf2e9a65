"""Reads JSON Lines traces. A line is a request, as in Mooncake's FAST'25 release, or a conversation."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Annotated, NamedTuple, Self, TypeVar

from pydantic import AfterValidator, BaseModel, Field, ValidationError, field_validator, model_validator

BLOCK_TOKENS = 512
CONVERSATION_BLOCK_TOKENS = 64
MAX_PROMPT_TOKENS = 1 << 24
# Ids are 64-bit hashes, signed or unsigned. Each conversation gets its own interval of this length.
LOCAL_IDS = 1 << 65
MAX_LINE_BYTES = 64 << 20
# The years 2020 to 2033. Read as milliseconds, such times would make the traffic 1,000 times as fast.
_UNIX_SECONDS = (1.6e9, 2e9)
# The upper bound admits Unix time, but refuses Unix time in a smaller unit than the format's.
_MIN_SECONDS = 1e-12
_MAX_SECONDS = 1e10

_Model = TypeVar("_Model", bound=BaseModel)
_PromptTokens = Annotated[int, Field(gt=0, le=MAX_PROMPT_TOKENS)]
_OutputTokens = Annotated[int, Field(ge=0, le=MAX_PROMPT_TOKENS)]
_BlockId = Annotated[int, Field(ge=-(1 << 63), lt=1 << 64)]
_RangeEnd = Annotated[int, Field(gt=-(1 << 63), le=1 << 64)]


class TraceError(ValueError):
    """A trace is malformed or too short."""


def block_key(block_id: int) -> bytes:
    """Return the 32-byte cache key of a block. The ids -1 and 2^64 - 1 have different keys."""
    is_unsigned_64 = 0 <= block_id < 1 << 64
    encoded = block_id.to_bytes(8 if is_unsigned_64 else 16, "little", signed=not is_unsigned_64)
    return blake2b(encoded, digest_size=32).digest()


def _check_time(unit: str, per_second: int, time: float) -> float:
    if time != 0 and not _MIN_SECONDS <= time / per_second < _MAX_SECONDS:
        raise ValueError(f"{time:g} is not a plausible time; write the arrival time in {unit}")
    return time


_Time = Annotated[float, Field(ge=0, allow_inf_nan=False)]
_Seconds = Annotated[_Time, AfterValidator(partial(_check_time, "seconds", 1))]
_Milliseconds = Annotated[_Time, AfterValidator(partial(_check_time, "milliseconds", 1000))]


class TraceRow(BaseModel, strict=True, frozen=True):
    """One request.

    Attributes:
        timestamp: Arrival time in milliseconds.
        input_length: Prompt length in tokens.
        output_length: Response length in tokens.
        hash_ids: One id per block, which identifies the block and its prefix. The last block may be partial.
    """

    timestamp: _Milliseconds
    input_length: _PromptTokens
    output_length: _OutputTokens
    hash_ids: tuple[_BlockId, ...] = Field(min_length=1, fail_fast=True)

    @property
    def keys(self) -> list[bytes]:
        """The 32-byte cache keys of the blocks, in prompt order."""
        return [block_key(hash_id) for hash_id in self.hash_ids]

    @field_validator("timestamp")
    @classmethod
    def _refuse_unix_seconds(cls, timestamp: float) -> float:
        if _UNIX_SECONDS[0] <= timestamp < _UNIX_SECONDS[1]:
            raise ValueError(
                "this looks like Unix time in seconds, but must be in milliseconds; multiply the times by "
                "1000, or if they are milliseconds, subtract the first one"
            )
        return timestamp

    @model_validator(mode="after")
    def _check_block_count(self) -> Self:
        _check_blocks("hash_ids", len(self.hash_ids), self.input_length, BLOCK_TOKENS)
        return self


class Turn(BaseModel, strict=True, frozen=True):
    """One request of a conversation.

    Attributes:
        t: Arrival time in seconds, on any clock.
        input_length: Prompt length in tokens.
        output_length: Response length in tokens, or 0 if unknown.
        hash_ranges: The ids of the prompt's blocks in order, as half-open ranges.
    """

    t: _Seconds
    input_length: _PromptTokens
    output_length: _OutputTokens = 0
    hash_ranges: tuple[tuple[_BlockId, _RangeEnd], ...] = Field(min_length=1, fail_fast=True)

    @model_validator(mode="after")
    def _check_ranges(self) -> Self:
        lengths = [stop - start for start, stop in self.hash_ranges]
        if min(lengths) <= 0:
            raise ValueError("hash_ranges has a range that does not end after its start")
        _check_blocks("hash_ranges", sum(lengths), self.input_length, CONVERSATION_BLOCK_TOKENS)
        return self


class Conversation(BaseModel, strict=True, frozen=True):
    """The requests of one conversation. Block ids are local to the conversation."""

    requests: tuple[Turn, ...] = Field(min_length=1, fail_fast=True)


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


class Line(NamedTuple):
    """A line of a trace. `location` is the file name and the line number."""

    location: str
    text: str


def read_lines(path: Path) -> Iterator[Line]:
    """Yield the lines that are not blank. `path` is a file, a pipe, or a folder with a `conversations.jsonl`.

    Raises:
        TraceError: A line is too long or is not text.
        OSError: The file cannot be read.
    """
    if path.is_dir():
        path /= "conversations.jsonl"
    # Latin-1 keeps every byte. Each line is then decoded alone, so that an error names the right line.
    with path.open(encoding="latin-1") as file:
        for number, content in enumerate(iter(partial(file.readline, MAX_LINE_BYTES + 1), ""), start=1):
            location = f"{path}:{number}"
            if len(content) > MAX_LINE_BYTES:
                raise TraceError(
                    f"{location}: the line is longer than {MAX_LINE_BYTES >> 20} MiB; write one JSON object "
                    "per line"
                )
            try:
                text = content.encode("latin-1").decode("utf-8-sig")
            except UnicodeDecodeError:
                raise TraceError(
                    f"{location}: the file is not UTF-8 text; decompress it, or save it as UTF-8"
                ) from None
            if text.strip():
                yield Line(location, text)


def parse_lines(lines: Iterable[Line], model: type[_Model]) -> Iterator[_Model]:
    """Yield each line as a `model`. Raises TraceError, which starts with the line's location."""
    for location, text in lines:
        try:
            yield model.model_validate_json(text.rstrip())
        except ValidationError as error:
            first = error.errors()[0]
            field = ".".join(map(str, first["loc"])) + ": " if first["loc"] else ""
            fix = "; write one JSON object per line" if first["type"] == "json_invalid" else ""
            # The parser sees a single line, so its own line number is always 1.
            cause = first["msg"].replace(" at line 1 column ", " at column ").removeprefix("Value error, ")
            raise TraceError(f"{location}: {field}{cause}{fix}") from error


def read_conversations(path: Path) -> Iterator[Conversation]:
    """Yield the conversations of an agentic trace. Raises the errors of `read_lines` and `parse_lines`."""
    return parse_lines(read_lines(path), Conversation)
