"""Converts the arguments of a `Client` method to a native `Call`, and the finished call to its result.

The `*_result` functions decode the results that core/call.hpp describes. All functions are stateless and
thread-safe.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, NoReturn

from akv_client._memory.buffers import pin_buffer
from akv_client._native import Call
from akv_client._protocol import wire
from akv_client.errors import (
    AuthenticationError,
    ClientError,
    DeadlineExceededError,
    GatewayUnavailableError,
    IncompatibleReleaseError,
    ProtocolError,
    RequestRefusedError,
)
from akv_client.values import GetResult, Key, Status, Value

# In the order of ErrorKind in core/diagnostics.hpp.
ERROR_TYPES: tuple[type[ClientError], ...] = (
    GatewayUnavailableError,
    DeadlineExceededError,
    ProtocolError,
    RequestRefusedError,
    AuthenticationError,
    IncompatibleReleaseError,
)

# The gateway's deadline precedes the caller's by this margin, so that a partial result arrives in time.
_REPLY_MARGIN_FRACTION = 0.2
_MAX_REPLY_MARGIN = 0.5  # Seconds.

_STATUSES = {status.value: status for status in Status}


def make_call(
    opcode: int,
    keys: Iterable[Key],
    timeout: float,
    values: Iterable[Value] = (),
    *,
    prefix: Iterable[Key] | None = None,
    anchor: Key | None = None,
    flags: int = 0,
    tenant: str | None = None,
) -> Call:
    """Create a call without sending it: encode the keys, pin the buffers and start the timeout.

    Args:
        opcode: An opcode of `wire`.
        keys: Any number of keys. The transport splits them into frames.
        timeout: Seconds from now.
        values: For PUT and GET, one value per key.
        prefix: The prompt's keys before `keys`.
        anchor: The key whose card the call uses. It adds the flag ANCHORED.
        flags: PREFIX_ONLY, TRAILING, NO_COPY or MEMORY_ONLY.
        tenant: The tenant to which the call applies.

    Raises:
        TypeError: A key or buffer has an unsupported type.
        ValueError: A key or value is empty, a buffer is unusable, or `keys` and `values` differ in length.
    """
    return Call(
        opcode,
        flags if anchor is None else flags | wire.ANCHORED,
        wire.encode_keys(keys),
        b"" if prefix is None else wire.encode_keys(prefix),
        b"" if anchor is None else wire.encode_keys([anchor]),
        tuple(values),
        pin_buffer,
        timeout,
        min(timeout * _REPLY_MARGIN_FRACTION, _MAX_REPLY_MARGIN),
        tenant or "",
    )


def make_anchor_call(
    hashes: Sequence[Key], timeout: float, *, extend: bool, tenant: str | None, flags: int = 0
) -> Call:
    """Make the call of `Client.anchor`: its key is the last hash, and the earlier hashes are its prefix."""
    anchor = hashes[0] if extend and hashes else None
    new_hashes = hashes[1:] if extend else hashes
    prefix = hashes[-wire.MAX_PREFIX_KEYS - 1 : -1]
    return make_call(
        wire.ANCHOR, new_hashes[-1:], timeout, prefix=prefix, anchor=anchor, flags=flags, tenant=tenant
    )


def to_exception(error: tuple[int, str]) -> ClientError:
    """Convert an error of the transport: an index into ERROR_TYPES, and the message."""
    kind, message = error
    return ERROR_TYPES[kind](message)


def raise_error(call: Call, error: tuple[int, str]) -> NoReturn:
    """Raise the error of a strict client's call.

    The caller receives no results, so the call's hits are counted as discarded.
    """
    call.abandon()
    raise to_exception(error)


def match_prefix_result(call: Call) -> int:
    return call.results()[0]


def exists_result(call: Call) -> list[bool]:
    return list(map(bool, call.results()))


def anchor_result(call: Call) -> bool:
    return all(result == Status.OK for result in call.results())


def get_result(call: Call) -> list[GetResult]:
    return list(map(_unpack_get_result, call.results()))


@lru_cache(maxsize=256)
def _unpack_get_result(result: int) -> GetResult:
    return GetResult(Status(result & 0xFFFFFFFF), result >> 32)


def put_result(call: Call) -> list[Status]:
    return [_STATUSES[result] for result in call.results()]


def delete_result(call: Call) -> list[bool]:
    return [result == Status.OK for result in call.results()]


def clear_result(call: Call) -> bool:
    return bool(call.results()[0])


def history_result(call: Call) -> list[dict[str, Any]]:
    """Return the engines of a reply. A gateway that keeps no history replies with its counters instead."""
    try:
        engines = json.loads(call.text())
    except (ValueError, RecursionError):
        return []
    return engines if isinstance(engines, list) else []


def stats_result(call: Call) -> dict[str, int] | None:
    """Return the counters, which are empty if there was no reply, or None if the reply is malformed."""
    try:
        counters = json.loads(call.text() or b"{}")
    except (ValueError, RecursionError):
        return None
    is_valid = isinstance(counters, dict) and all(type(value) is int for value in counters.values())
    return counters if is_valid else None
