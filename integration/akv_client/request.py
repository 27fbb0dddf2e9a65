"""Handles for non-blocking calls."""

from __future__ import annotations

from typing import Any, Generic, NamedTuple, TypeVar

from akv_client._transport.operations import Operation

_T = TypeVar("_T")

_DONE, _RELEASED = 1, 2  # Operation::State in core/operation.hpp.


class Request(Generic[_T]):
    """A call started by a `submit_*` method. It makes progress and times out without being polled."""

    def __init__(self, operation: Operation[_T], strict: bool) -> None:
        self._operation = operation
        self._strict = strict

    @property
    def done(self) -> bool:
        """True once `result` returns without blocking."""
        return self._operation.call.state() >= _DONE

    @property
    def released(self) -> bool:
        """True once all buffers may be reused. It lags `done` only for failed transfers in a region."""
        return self._operation.call.state() == _RELEASED

    @property
    def card(self) -> int:
        """The id of the card with the last key that a lookup found, or of the anchor's card if it named one.

        A card has the same id on all gateways. It is 0 if there is no such card, or the request is not done.
        """
        return self._operation.call.card()

    def result(self) -> _T:
        """Wait until the request is done, at most for its timeout, and return the blocking call's result.

        Raises:
            ClientError: The client is strict and the gateway failed.
        """
        return self._operation.result(self._operation.call.wait(), self._strict)

    def cancel(self) -> None:
        """Cancel the request, keeping the results received so far. Buffers stay in use until `released`."""
        if not self.done:
            self._operation.call.cancel()


class Completion(NamedTuple):
    """An event returned by `Client.poll`.

    Attributes:
        request: A request that is done.
        released: True if its buffers may be reused. Otherwise a second completion follows when they may.
    """

    request: Request[Any]
    released: bool
