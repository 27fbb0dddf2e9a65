"""Handles for non-blocking calls."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

from akv_client._native import Call
from akv_client._transport.calls import raise_error
from akv_client.values import MEMORY_CARD

_T = TypeVar("_T")

# Call::State in core/call.hpp.
_DONE = 1
_RELEASED = 2


class Request(Generic[_T]):
    """The caller's handle for a call that a `submit_*` method started.

    The call makes progress and times out without being polled, and dropping the handle does not cancel it.
    Any thread may use the handle. Only `result` blocks.
    """

    def __init__(self, call: Call, decode: Callable[[Call], _T], strict: bool) -> None:
        self._call = call
        self._decode = decode
        self._strict = strict

    @property
    def done(self) -> bool:
        """True once `result` returns without blocking."""
        return self._call.state() >= _DONE

    @property
    def released(self) -> bool:
        """True once all buffers may be reused. It lags `done` only for failed transfers in a region."""
        return self._call.state() == _RELEASED

    @property
    def card(self) -> int:
        """The id of the card that has the last key found by a lookup, or the card of the lookup's `anchor`.

        A card has the same id on all gateways. The id is 0 if there is no such card, or the request is not
        done. The keys in `own_keys` count only if the lookup found no other key. If the memory tier has all
        keys that were found, the id is `MEMORY_CARD`.
        """
        if card := self._call.card():
            return card
        is_in_memory = any(self.memory_keys) and self.own_keys in (b"", self.memory_keys)
        return MEMORY_CARD if is_in_memory else self.own_card

    @property
    def own_card(self) -> int:
        """The id of the card that has `own_keys`, or 0 unless the gateway prefers its `own_cards`."""
        return self._call.own_card()

    @property
    def own_keys(self) -> bytes:
        """Per key of a lookup, 1 if the memory tier or an own card has it. Empty if `own_card` is 0."""
        return self._call.own_keys()

    @property
    def memory_keys(self) -> bytes:
        """Per key of a lookup without `anchor`, 1 if the memory tier has it. Empty if the tier is unused.

        For a PUT with `memory_only`, a key has 1 if the gateway took its value.
        """
        return self._call.memory_keys()

    def result(self) -> _T:
        """Wait until the request is done, at most for its timeout, and return the blocking call's result.

        Repeated calls are allowed. If a signal handler raises during the wait, the request keeps running.

        Raises:
            ClientError: The client is strict and the gateway failed.
        """
        error = self._call.wait()
        if error and self._strict:
            raise_error(self._call, error)
        return self._decode(self._call)

    def cancel(self) -> None:
        """Finish the request early, with the results received so far. Buffers stay in use until `released`.

        This method does not block, so `done` may become True later. A cancelled PUT may still be stored.
        """
        if not self.done:
            self._call.cancel()


class Completion(NamedTuple):
    """An event returned by `Client.poll`.

    Attributes:
        request: A request that is done.
        released: True if the request's buffers may be reused. If False, a second completion follows when the
            buffers are released.
    """

    request: Request[Any]
    released: bool
