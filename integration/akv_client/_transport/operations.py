"""The arguments and results of each call."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import ClassVar, Generic, TypeVar

from akv_client._memory.buffers import pin_buffer
from akv_client._native import Call
from akv_client._protocol import wire
from akv_client.errors import (
    AuthenticationError,
    ClientError,
    DeadlineExceededError,
    GatewayUnavailableError,
    ProtocolError,
    RequestRefusedError,
)
from akv_client.values import GetResult, Key, Status, Value

_T = TypeVar("_T")

# In the order of ErrorKind in core/diagnostics.hpp.
ERROR_TYPES: tuple[type[ClientError], ...] = (
    GatewayUnavailableError,
    DeadlineExceededError,
    ProtocolError,
    RequestRefusedError,
    AuthenticationError,
)

# The gateway's deadline precedes the caller's by this margin, so that a partial result arrives in time.
_REPLY_MARGIN_FRACTION = 0.2
_MAX_REPLY_MARGIN = 0.5

_STATUSES = {status.value: status for status in Status}


def to_exception(error: tuple[int, str]) -> ClientError:
    kind, message = error
    return ERROR_TYPES[kind](message)


class Operation(ABC, Generic[_T]):
    """One call. `timeout` is in seconds."""

    opcode: ClassVar[int]

    def __init__(
        self,
        keys: Iterable[Key],
        timeout: float,
        values: Iterable[Value] = (),
        *,
        prefix: Iterable[Key] | None = None,
        anchor: Key | None = None,
        flags: int = 0,
    ) -> None:
        self.call = Call(
            self.opcode,
            flags if anchor is None else flags | wire.ANCHORED,
            wire.encode_keys(keys),
            b"" if prefix is None else wire.encode_keys(prefix),
            b"" if anchor is None else wire.encode_keys([anchor]),
            tuple(values),
            pin_buffer,
            timeout,
            min(timeout * _REPLY_MARGIN_FRACTION, _MAX_REPLY_MARGIN),
        )

    def result(self, error: tuple[int, str] | None, strict: bool) -> _T:
        """Return the result of the finished call, or raise its error if `strict` is set."""
        if error and strict:
            self.call.abandon()
            raise to_exception(error)
        return self._decode(self.call.results())

    @abstractmethod
    def _decode(self, results: list[int]) -> _T:
        """Convert the results that core/operation.hpp describes."""


class MatchPrefix(Operation[int]):
    opcode = wire.EXISTS

    def __init__(self, keys: Iterable[Key], timeout: float) -> None:
        super().__init__(keys, timeout, flags=wire.PREFIX_ONLY)

    def _decode(self, results: list[int]) -> int:
        return results[0]


class Exists(Operation[list[bool]]):
    opcode = wire.EXISTS

    def _decode(self, results: list[int]) -> list[bool]:
        return list(map(bool, results))


@lru_cache(maxsize=256)
def _get_result(result: int) -> GetResult:
    return GetResult(Status(result & 0xFFFFFFFF), result >> 32)


class Get(Operation[list[GetResult]]):
    opcode = wire.GET

    def _decode(self, results: list[int]) -> list[GetResult]:
        return list(map(_get_result, results))


class Put(Operation[list[Status]]):
    opcode = wire.PUT

    def __init__(
        self,
        keys: Iterable[Key],
        values: Iterable[Value],
        prefix: Iterable[Key],
        timeout: float,
        *,
        anchor: Key | None,
        trailing: bool,
    ) -> None:
        flags = wire.TRAILING if trailing else 0
        super().__init__(keys, timeout, values, prefix=prefix, anchor=anchor, flags=flags)

    def _decode(self, results: list[int]) -> list[Status]:
        return [_STATUSES[result] for result in results]


class Delete(Operation[list[bool]]):
    opcode = wire.DELETE

    def _decode(self, results: list[int]) -> list[bool]:
        return [result == Status.OK for result in results]


class Anchor(Operation[bool]):
    opcode = wire.ANCHOR

    def __init__(self, hashes: Sequence[Key], timeout: float, *, extend: bool) -> None:
        anchor = hashes[0] if extend and hashes else None
        new_hashes = hashes[1:] if extend else hashes
        prefix = hashes[-wire.MAX_PREFIX_KEYS - 1 : -1]
        super().__init__(new_hashes[-1:], timeout, prefix=prefix, anchor=anchor)

    def _decode(self, results: list[int]) -> bool:
        return all(result == Status.OK for result in results)


class ClearNamespace(Operation[bool]):
    opcode = wire.CLEAR

    def _decode(self, results: list[int]) -> bool:
        return bool(results[0])


class Stats(Operation[dict[str, int] | None]):
    """The result is None if the reply is malformed."""

    opcode = wire.STATS

    def _decode(self, results: list[int]) -> dict[str, int] | None:
        try:
            counters = json.loads(self.call.text() or b"{}")
        except (ValueError, RecursionError):
            return None
        is_valid = isinstance(counters, dict) and all(type(value) is int for value in counters.values())
        return counters if is_valid else None
