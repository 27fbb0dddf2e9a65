"""The client, with blocking calls and calls that submit and poll."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from akv_client._memory.buffers import pin_buffer
from akv_client._memory.regions import Region, allocate_region, wrap_region
from akv_client._native import Call
from akv_client._protocol import wire
from akv_client._transport import calls
from akv_client._transport.io_thread import IoThread
from akv_client.config import ClientConfig, check_timeout
from akv_client.errors import ClientError, GatewayUnavailableError, ProtocolError
from akv_client.request import Completion, Request
from akv_client.values import Buffer, GetResult, Key, LoadMiss, Status, Value

_T = TypeVar("_T")

_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def _close_clients_after_fork() -> None:
    for client in _clients:
        client._thread.close_after_fork()


os.register_at_fork(after_in_child=_close_clients_after_fork)


class Client:
    """A thread-safe connection to a gateway, created by `connect`. As a context manager it closes on exit.

    Every `timeout` is in seconds and defaults to the client's. A call that reaches it returns the work that
    finished. Gateway failures are reported as misses, or raised as `ClientError` by a strict client.
    """

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        self._thread = IoThread(config)
        self._transport = self._thread.transport
        weakref.finalize(self, self._transport.stop).atexit = False
        _clients.add(self)

    @property
    def connected(self) -> bool:
        """True if the client has a session with a responsive gateway."""
        return self._transport.connected()

    @property
    def counters(self) -> dict[str, int]:
        """A snapshot of this client's counts of sessions, failures and transfer paths."""
        return dict(self._transport.counters())

    @property
    def last_error(self) -> ClientError | None:
        """The most recent gateway failure. Recovery does not clear it."""
        error = self._transport.last_error()
        return calls.to_exception(error) if error else None

    def allocate(self, size: int) -> Region:
        """Create `size` bytes of zeroed shared memory and register it. See `register`."""
        return self._thread.add_region(*allocate_region(size))

    def register(self, buffer: Buffer, fd: int | None = None) -> Region:
        """Let cards access existing shared memory directly, in this session and all later ones.

        Later calls recognise buffers inside the region by address. If the gateway refuses the region, they
        are copied instead, and the refusal is logged and counted.

        Args:
            buffer: All or part of a `MAP_SHARED` mapping of a memfd, tmpfs or hugetlbfs file. The file must
                not shrink while it is registered.
            fd: A descriptor of that file, which is duplicated. By default it is found through `/proc/self`.

        Returns:
            The region, which stays registered until the client is closed.

        Raises:
            ValueError: The buffer is not a writable shared mapping of one file, or the file cannot be found.
        """
        return self._thread.add_region(*wrap_region(buffer, fd))

    def is_busy(self, buffer: Value) -> bool:
        """Return True if a card may still access part of `buffer` for a failed or cancelled transfer."""
        parts = buffer if isinstance(buffer, (list, tuple)) else [buffer]
        return any(self._transport.is_busy(*pin_buffer(part, False)[1:]) for part in parts)

    def submit_match_prefix(self, keys: Sequence[Key], *, timeout: float | None = None) -> Request[int]:
        """Start `match_prefix` without blocking."""
        call = calls.make_call(wire.EXISTS, keys, self._timeout(timeout), flags=wire.PREFIX_ONLY)
        return self._submit(call, calls.match_prefix_result)

    def submit_exists(
        self, keys: Sequence[Key], *, anchor: Key | None = None, timeout: float | None = None
    ) -> Request[list[bool]]:
        """Start `exists` without blocking."""
        call = calls.make_call(wire.EXISTS, keys, self._timeout(timeout), anchor=anchor)
        return self._submit(call, calls.exists_result)

    def submit_anchor(
        self, hashes: Sequence[Key], *, extend: bool = False, timeout: float | None = None
    ) -> Request[bool]:
        """Start `anchor` without blocking."""
        call = calls.make_anchor_call(hashes, self._timeout(timeout), extend=extend)
        return self._submit(call, calls.anchor_result)

    def submit_get(
        self, keys: Sequence[Key], buffers: Sequence[Value], *, timeout: float | None = None
    ) -> Request[list[GetResult]]:
        """Start `get` without blocking. Do not reuse the buffers until the request is released."""
        call = calls.make_call(wire.GET, keys, self._timeout(timeout), buffers)
        return self._submit(call, calls.get_result)

    def submit_put(
        self,
        keys: Sequence[Key],
        buffers: Sequence[Value],
        prefix: Sequence[Key] = (),
        *,
        anchor: Key | None = None,
        trailing: bool = False,
        timeout: float | None = None,
    ) -> Request[list[Status]]:
        """Start `put` without blocking. Do not modify the buffers until the request is released."""
        flags = wire.TRAILING if trailing else 0
        call = calls.make_call(
            wire.PUT, keys, self._timeout(timeout), buffers, prefix=prefix, anchor=anchor, flags=flags
        )
        return self._submit(call, calls.put_result)

    def fileno(self) -> int:
        """Return an eventfd that is readable while `poll` has completions, or -1 after `close`."""
        return self._transport.fileno()

    def poll(self) -> list[Completion]:
        """Return the completions of submitted requests since the last poll. The newest 8,192 are kept."""
        return list(map(Completion._make, self._transport.poll()))

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel pending requests, wait up to a second for their buffers to be released, and disconnect."""
        self._transport.stop()
        self._thread.join()

    def match_prefix(self, keys: Sequence[Key], *, timeout: float | None = None) -> int:
        """Return the number of leading keys that are stored, given a prompt's block hashes in order."""
        call = calls.make_call(wire.EXISTS, keys, self._timeout(timeout), flags=wire.PREFIX_ONLY)
        return self._execute(call, calls.match_prefix_result)

    def exists(
        self, keys: Sequence[Key], *, anchor: Key | None = None, timeout: float | None = None
    ) -> list[bool]:
        """Return, per key, True if it is stored. With `anchor`, stored keys are copied to its card."""
        call = calls.make_call(wire.EXISTS, keys, self._timeout(timeout), anchor=anchor)
        return self._execute(call, calls.exists_result)

    def anchor(self, hashes: Sequence[Key], *, extend: bool = False, timeout: float | None = None) -> bool:
        """Give a prompt a card, so that its last block hash can serve as an `anchor`. True on success.

        With `extend`, `hashes[0]` is already anchored, and the hashes that follow it join it on its card. The
        cost is then independent of the prompt's length.
        """
        call = calls.make_anchor_call(hashes, self._timeout(timeout), extend=extend)
        return self._execute(call, calls.anchor_result)

    def get(
        self, keys: Sequence[Key], buffers: Sequence[Value], *, timeout: float | None = None
    ) -> list[GetResult]:
        """Read blocks into the caller's buffers.

        Args:
            keys: Block hashes in prompt order.
            buffers: Per key, a writable buffer or CPU tensor, or a list of them to fill in order.
            timeout: Seconds to wait. Blocks that have not arrived by then are misses.

        Returns:
            One result per key, with its status and its length in bytes. After a miss the buffer's contents
            are undefined, and a buffer in a region must not be reused while `is_busy`.

        Raises:
            ValueError: The sequences differ in length, or a buffer is empty, read-only or not contiguous.
            TypeError: A key or buffer has an unsupported type.
        """
        call = calls.make_call(wire.GET, keys, self._timeout(timeout), buffers)
        return self._execute(call, calls.get_result)

    def put(
        self,
        keys: Sequence[Key],
        buffers: Sequence[Value],
        prefix: Sequence[Key] = (),
        *,
        anchor: Key | None = None,
        trailing: bool = False,
        timeout: float | None = None,
    ) -> list[Status]:
        """Store blocks.

        Args:
            keys: Block hashes in prompt order.
            buffers: Per key, a buffer or CPU tensor, or a list of them to concatenate.
            prefix: All keys of the prompt before `keys`. The gateway uses them to keep a chat on one card.
            anchor: Store on the card of the anchored prompt that ends with this hash.
            trailing: Later blocks do not need these, as in a sliding window, so they are evicted separately.
            timeout: Seconds to wait. Blocks that are not confirmed by then are NOT_STORED.

        Returns:
            One status per key. After NOT_STORED, a buffer in a region must not be modified while `is_busy`.

        Raises:
            ValueError: `keys` and `buffers` differ in length, or a buffer is empty or not contiguous.
            TypeError: A key or buffer has an unsupported type.
        """
        flags = wire.TRAILING if trailing else 0
        call = calls.make_call(
            wire.PUT, keys, self._timeout(timeout), buffers, prefix=prefix, anchor=anchor, flags=flags
        )
        return self._execute(call, calls.put_result)

    def delete(self, keys: Sequence[Key], *, timeout: float | None = None) -> list[bool]:
        """Delete blocks and return, per key, True if every card confirmed that it is gone."""
        call = calls.make_call(wire.DELETE, keys, self._timeout(timeout))
        return self._execute(call, calls.delete_result)

    def clear_namespace(self, *, timeout: float | None = None) -> bool:
        """Make every block of the namespace unreachable, for example after a weight update.

        The clear applies at once to all clients of this gateway, which passes it on to its cluster.
        Transfers that this client has not yet sent are cancelled.

        Returns:
            True if the gateway confirmed it. Otherwise it takes effect before this client's next request.
        """
        call = calls.make_call(wire.CLEAR, (), self._timeout(timeout))
        return self._execute(call, calls.clear_result)

    def stats(self, *, timeout: float | None = None) -> dict[str, int]:
        """Return the gateway's counters over all clients, or an empty dict if it is unavailable.

        A gateway with secrets for several namespaces returns only the counters of this client's namespace.
        """
        call = calls.make_call(wire.STATS, (), self._timeout(timeout))
        counters = self._execute(call, calls.stats_result)
        if counters is None:
            error = ProtocolError("STATS reply is not a JSON object of integers")
            self._thread.report(error)
            if self.config.strict:
                raise error
        return counters or {}

    def count_misses(self, reason: LoadMiss, keys: int) -> None:
        """Take this many of a lookup's hits out of the namespace's hit ratio. It does not block."""
        if keys > 0:
            self._transport.count_misses(reason, keys)

    def announce(self, fingerprints: Mapping[str, Mapping[str, str]]) -> None:
        """Name this engine's fingerprints for `clustercli stats`, until the next call. It does not block.

        Args:
            fingerprints: By model name, up to 24 inputs of the model's keys. Each has a name of up to 24
                lowercase letters, digits or underscores, and a digest of 8 hexadecimal digits.
        """
        self._transport.announce(wire.encode_announcement(fingerprints))

    def _timeout(self, timeout: float | None) -> float:
        return self.config.timeout if timeout is None else check_timeout(timeout)

    def _submit(self, call: Call, decode: Callable[[Call], _T]) -> Request[_T]:
        request = Request(call, decode, self.config.strict)
        self._transport.submit(call, request)
        return request

    def _execute(self, call: Call, decode: Callable[[Call], _T]) -> _T:
        error = self._transport.execute(call)
        if error and self.config.strict:
            calls.raise_error(call, error)
        return decode(call)


def connect(socket: str | os.PathLike[str] | None = None, *, namespace: str, **options: Any) -> Client:
    """Create a client and wait for its first connection attempt.

    Args:
        socket: The gateway's Unix socket. Defaults to `$AKV_GATEWAY_SOCKET`, then `/run/akv/gateway.sock`.
        namespace: Key space. Clients share blocks only within a namespace.
        **options: Other fields of `ClientConfig`.

    Returns:
        The client. If the gateway is absent, calls miss while the client reconnects in the background.

    Raises:
        ValueError: An option is invalid.
        ClientError: The attempt failed and `strict` is set.
    """
    client = Client(ClientConfig(socket=socket, namespace=namespace, **options))
    client._thread.first_attempt.wait(2 * client.config.connect_timeout)
    if client.config.strict and not client.connected:
        client.close()
        raise client.last_error or GatewayUnavailableError(f"cannot reach gateway at {client.config.address}")
    return client
