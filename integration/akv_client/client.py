"""The client, with blocking calls and calls that submit and poll.

Each method turns its arguments into a native `Call` (_transport/calls.py) and passes it to the native
transport, which sends it to the gateway (core/transport.hpp).
"""

from __future__ import annotations

import copy
import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from akv_client._memory.buffers import pin_buffer
from akv_client._memory.regions import Region, allocate_region, wrap_region
from akv_client._native import Call
from akv_client._protocol import wire
from akv_client._protocol.handshake import BACKLOG_VERSION
from akv_client._transport import calls
from akv_client._transport.io_thread import IoThread
from akv_client.config import ClientConfig, check_timeout
from akv_client.errors import ClientError, GatewayUnavailableError, ProtocolError
from akv_client.request import Completion, Request
from akv_client.tenant_names import check_tenant_name
from akv_client.values import Buffer, GetResult, Key, LoadMiss, Status, TokenSource, Value

_T = TypeVar("_T")

_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def _close_clients_after_fork() -> None:
    for client in _clients:
        client._thread.close_after_fork()


os.register_at_fork(after_in_child=_close_clients_after_fork)


class Client:
    """A connection to a gateway, created by `connect`. As a context manager it closes on exit.

    Any thread may call any method. Blocking calls release the GIL while they wait, and `submit_*`, `poll`
    and the properties never wait. In a forked child every call fails, so create a new client there.

    Every `timeout` is in seconds and defaults to `config.timeout`. A call that times out returns its partial
    results. A gateway failure is reported as a miss and recorded in `last_error`.

    Every method that takes keys or a timeout can raise these errors, in addition to its own:
        TypeError: A key is not bytes or str, or a single key is passed in place of a sequence.
        ValueError: A key is empty, or `timeout` is outside the range 0 < timeout <= 1e9.
        ClientError: The client is strict and the gateway failed. For a `submit_*` method, the error is raised
            by `Request.result`. A failure of a card is a miss even for a strict client.
    """

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        self._thread = IoThread(config)
        self._transport = self._thread.transport
        self._tenant: str | None = None
        self._owner: Client | None = None  # A tenant's view keeps the client that owns the connection alive.
        weakref.finalize(self, self._transport.stop).atexit = False
        _clients.add(self)

    def for_tenant(self, name: str) -> Client:
        """Return a view of this client whose blocks belong to one tenant of the namespace.

        A tenant has its own keys, figures and clears, and an equal share of its namespace's space. It
        inherits the namespace's secret, encryption and write limit. Every method of the view that takes keys
        applies to the tenant, and so do `clear_namespace`, `stats` and the `count_*` methods.

        A view is cheap, and shares everything else with this client: the connection, the regions, `counters`,
        `last_error`, and the completions that `poll` returns. Closing a view does nothing.

        A gateway serves 1,024 tenants per namespace, not counting those that have been idle for 10 minutes.
        The calls of further tenants fail with `RequestRefusedError`. With a gateway that is too old for
        tenants, calls fail with `IncompatibleReleaseError`. Unless the client is strict, both are misses.

        Args:
            name: 1 to 64 ASCII letters, digits or the characters `_.@-`. Tenants do not nest, so on a view
                this names another tenant of the same namespace.

        Raises:
            ValueError: `name` is invalid, or has more than 127 bytes together with the namespace.
        """
        check_tenant_name(name, self.config.namespace)
        view = copy.copy(self)
        view._tenant = name
        view._owner = self._owner or self
        return view

    @property
    def tenant(self) -> str | None:
        """The tenant's name if `for_tenant` created this client, and otherwise None."""
        return self._tenant

    @property
    def connected(self) -> bool:
        """True if the client has a session with a responsive gateway."""
        return self._transport.connected()

    @property
    def has_memory_tier(self) -> bool:
        """True if this client has set `immutable_values`, and its latest gateway has a memory tier."""
        return self._thread.has_memory_tier

    @property
    def has_backlog(self) -> bool:
        """True if the client `has_memory_tier`, and its gateway reports the `memory_only` values taken."""
        return self._thread.has_memory_tier and self._thread.version >= BACKLOG_VERSION

    @property
    def has_max_age(self) -> bool:
        """True if this client has set `immutable_values`, and its latest gateway has a maximum age."""
        return self._thread.has_max_age

    @property
    def counters(self) -> dict[str, int]:
        """A snapshot of this client's counts of sessions, failures and values per transfer path, by name."""
        return dict(self._transport.counters())

    @property
    def last_error(self) -> ClientError | None:
        """The most recent gateway failure. Recovery does not clear it."""
        error = self._transport.last_error()
        return calls.to_exception(error) if error else None

    def allocate(self, size: int) -> Region:
        """Create shared memory that cards access directly, and register it as `register` does.

        Args:
            size: Size in bytes. All pages are allocated immediately, and zeroed.

        Raises:
            ValueError: `size` is not positive.
            OSError: The process is out of memory or descriptors.
        """
        return self._thread.add_region(*allocate_region(size))

    def register(self, buffer: Buffer, fd: int | None = None) -> Region:
        """Let cards access existing shared memory directly, in this session and all later ones.

        This method does not wait for the gateway. Later calls recognise buffers inside the region by address.
        If the gateway refuses the region, those buffers are copied instead, and the refusal is logged and
        counted.

        Args:
            buffer: All or part of a `MAP_SHARED` mapping of a memfd, tmpfs or hugetlbfs file. The file must
                not shrink while it is registered. Missing pages are allocated, and the contents are kept.
            fd: A descriptor of that file, which is duplicated. By default it is found through `/proc/self`.

        Returns:
            The region, which stays registered until the client is closed.

        Raises:
            TypeError: `buffer` is neither a buffer nor a tensor.
            ValueError: `buffer` is empty or not a writable shared mapping of one file, or that file cannot be
                found or is not `fd`.
            OSError: The missing pages do not fit into memory or into the file system.
        """
        return self._thread.add_region(*wrap_region(buffer, fd))

    def is_busy(self, buffer: Value) -> bool:
        """Return True if a card may still access part of `buffer` for a failed or cancelled transfer.

        Only memory in a region can be busy. Transfers that are in progress are not considered: see
        `Request.released`. This method does not block, and also works after `close`. A hung local drive can
        keep a buffer busy indefinitely, even after the gateway has died.

        Raises:
            TypeError: `buffer` has an unsupported type.
            ValueError: `buffer` is not contiguous, or not on the CPU.
        """
        parts = buffer if isinstance(buffer, (list, tuple)) else [buffer]
        return any(self._transport.is_busy(*pin_buffer(part, False)[1:]) for part in parts)

    def submit_match_prefix(self, keys: Sequence[Key], *, timeout: float | None = None) -> Request[int]:
        """Start `match_prefix` without blocking."""
        call = self._call(wire.EXISTS, keys, timeout, flags=wire.PREFIX_ONLY)
        return self._submit(call, calls.match_prefix_result)

    def submit_exists(
        self, keys: Sequence[Key], *, anchor: Key | None = None, timeout: float | None = None
    ) -> Request[list[bool]]:
        """Start `exists` without blocking."""
        call = self._call(wire.EXISTS, keys, timeout, anchor=anchor)
        return self._submit(call, calls.exists_result)

    def submit_anchor(
        self,
        hashes: Sequence[Key],
        *,
        extend: bool = False,
        memory_only: bool = False,
        timeout: float | None = None,
    ) -> Request[bool]:
        """Start `anchor` without blocking.

        With `memory_only`, which requires `has_backlog`, the request waits for no card. The gateway anchors
        the prompt later, before it writes this client's `memory_only` values with that anchor.
        """
        flags = wire.MEMORY_ONLY if memory_only else 0
        call = calls.make_anchor_call(
            hashes, self._timeout(timeout), extend=extend, tenant=self._tenant, flags=flags
        )
        return self._submit(call, calls.anchor_result)

    def submit_get(
        self,
        keys: Sequence[Key],
        buffers: Sequence[Value],
        *,
        keep_copy: bool = True,
        timeout: float | None = None,
    ) -> Request[list[GetResult]]:
        """Start `get` without blocking. Do not reuse the buffers until the request is released.

        With `keep_copy=False`, the gateway does not copy values from other servers to its own card. A caller
        that stores the values itself later thereby saves the copy's CPU time during the read.
        """
        flags = 0 if keep_copy else wire.NO_COPY
        call = self._call(wire.GET, keys, timeout, buffers, flags=flags)
        return self._submit(call, calls.get_result)

    def submit_put(
        self,
        keys: Sequence[Key],
        buffers: Sequence[Value],
        prefix: Sequence[Key] = (),
        *,
        anchor: Key | None = None,
        trailing: bool = False,
        memory_only: bool = False,
        timeout: float | None = None,
    ) -> Request[list[Status]]:
        """Start `put` without blocking. Do not modify the buffers until the request is released.

        With `memory_only`, the request waits for no card, and every result is NOT_STORED. If the client
        `has_memory_tier`, which needs `immutable_values=True`, the values enter that tier. Only if there is
        also an `anchor` do they join the gateway's backlog, from which it writes them to the anchor's card.

        If the client `has_backlog`, `Request.memory_keys` shows which values the gateway took. Store the
        others again without `memory_only`, before any later ones. Unless they are `trailing`, values that
        follow a missing or deleted one are not written. `exists` with the anchor waits until its keys have
        left the backlog.
        """
        flags = wire.TRAILING if trailing else 0
        if memory_only:
            flags |= wire.MEMORY_ONLY
        call = self._call(wire.PUT, keys, timeout, buffers, prefix=prefix, anchor=anchor, flags=flags)
        return self._submit(call, calls.put_result)

    def fileno(self) -> int:
        """Return an eventfd that is readable while `poll` has completions, or -1 after `close`.

        Do not read or close the descriptor: `poll` resets it, and `close` closes it.
        """
        return self._transport.fileno()

    def poll(self) -> list[Completion]:
        """Return the completions of submitted requests since the last poll, oldest first.

        Each completion is returned once, to whichever thread polls first. Only the newest 8,192 are kept, so
        a caller that checks `Request.done` instead does not need to poll.
        """
        return list(map(Completion._make, self._transport.poll()))

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Fail the pending requests, wait up to a second for their buffers to be released, and disconnect.

        Later calls fail as they do without a gateway. A buffer in a region may still be `is_busy`. Closing
        again does nothing, and neither does closing a tenant's view.
        """
        if self._owner is not None:
            return
        self._transport.stop()
        self._thread.join()

    def match_prefix(self, keys: Sequence[Key], *, timeout: float | None = None) -> int:
        """Count the leading blocks of a prompt that are stored.

        Args:
            keys: Block hashes in prompt order.
            timeout: Seconds to wait. The prefix ends at the first block that is not confirmed by then.

        Returns:
            A number of keys. A block can still be evicted before `get` reads it.
        """
        call = self._call(wire.EXISTS, keys, timeout, flags=wire.PREFIX_ONLY)
        return self._execute(call, calls.match_prefix_result)

    def exists(
        self, keys: Sequence[Key], *, anchor: Key | None = None, timeout: float | None = None
    ) -> list[bool]:
        """Look up each block, whether or not the blocks before it are stored.

        Args:
            keys: Block hashes in prompt order.
            anchor: The last hash of a prompt that was passed to `Client.anchor`. Blocks found on other cards
                are copied to that prompt's card. A gateway that prefers its `own_cards` searches only those.
            timeout: Seconds to wait. Blocks that are not confirmed by then count as absent.

        Returns:
            Per key, True if it is stored.
        """
        call = self._call(wire.EXISTS, keys, timeout, anchor=anchor)
        return self._execute(call, calls.exists_result)

    def anchor(self, hashes: Sequence[Key], *, extend: bool = False, timeout: float | None = None) -> bool:
        """Assign a prompt to a card, so that later calls can pass its last block hash as `anchor`.

        If several ranks or KV groups each store a part of every block, each writer first anchors the same
        hashes, so that all parts go to one card. Readers pass no anchor.

        Args:
            hashes: Block hashes in prompt order. They are used as keys, so store no values under them.
            extend: `hashes[0]` is already anchored, and the remaining hashes are assigned to the same card.
                The call's cost is then independent of the prompt's length.
            timeout: Seconds to wait.

        Returns:
            True if the gateway confirmed the anchor in time, or if there was no new hash.
        """
        call = calls.make_anchor_call(hashes, self._timeout(timeout), extend=extend, tenant=self._tenant)
        return self._execute(call, calls.anchor_result)

    def get(
        self, keys: Sequence[Key], buffers: Sequence[Value], *, timeout: float | None = None
    ) -> list[GetResult]:
        """Read blocks into the caller's buffers.

        Args:
            keys: Block hashes in prompt order.
            buffers: Per key, a writable buffer or CPU tensor, or a list of them to fill in order, with at
                least as many bytes as the stored value. They must not overlap, which is not checked.
            timeout: Seconds to wait. Blocks that have not arrived by then are misses.

        Returns:
            One result per key: OK, MISS or TOO_SMALL, and the value's length in bytes. After a miss the
            buffer's contents are undefined, and a buffer in a region must not be reused while `is_busy`.

        Raises:
            ValueError: `keys` and `buffers` differ in length, or a buffer is empty, read-only, not
                contiguous or not on the CPU.
            TypeError: A buffer has an unsupported type.
        """
        call = self._call(wire.GET, keys, timeout, buffers)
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

        Under a maximum age, a block that is already stored keeps its age, unless an earlier block of its
        prompt is missing, or the call has an `anchor` or is `trailing`. So after a miss, store all later
        blocks too.

        Args:
            keys: Block hashes in prompt order.
            buffers: Per key, a buffer or CPU tensor, or a list of them to concatenate. Only the bytes are
                stored, without shape or dtype.
            prefix: All keys of the prompt before `keys`. The gateway uses them to keep a chat on one card.
            anchor: The last hash of a prompt that was passed to `Client.anchor`. The blocks are stored on
                that prompt's card.
            trailing: Later blocks do not depend on these blocks, as in a sliding window, so cards evict these
                blocks independently.
            timeout: Seconds to wait. Blocks that are not confirmed by then are NOT_STORED.

        Returns:
            One status per key: OK, NOT_STORED or TOO_LARGE. OK means that a card has the value, which then
            survives a crash of the gateway. After NOT_STORED, a buffer in a region must not be modified while
            `is_busy`.

        Raises:
            ValueError: `keys` and `buffers` differ in length, or a buffer is empty, not contiguous or not on
                the CPU.
            TypeError: A buffer has an unsupported type.
        """
        flags = wire.TRAILING if trailing else 0
        call = self._call(wire.PUT, keys, timeout, buffers, prefix=prefix, anchor=anchor, flags=flags)
        return self._execute(call, calls.put_result)

    def delete(self, keys: Sequence[Key], *, timeout: float | None = None) -> list[bool]:
        """Delete blocks.

        Returns:
            Per key, True if the block is now on no card, even if it was never stored. False if a card may
            still have the block, because that card failed or did not respond in time.
        """
        call = self._call(wire.DELETE, keys, timeout)
        return self._execute(call, calls.delete_result)

    def clear_namespace(self, *, timeout: float | None = None) -> bool:
        """Make every block of the namespace unreachable, for example if the weights change but keys do not.

        The clear applies at once to all clients of this gateway, which passes it on to its cluster.
        Transfers that this client has not yet sent are cancelled. A namespace's clear includes its
        tenants. On a tenant's view, the clear and the cancellation apply only to that tenant.

        Returns:
            True if the gateway confirmed the clear. An unconfirmed clear takes effect before this client's
            next request.
        """
        call = self._call(wire.CLEAR, (), timeout)
        return self._execute(call, calls.clear_result)

    def stats(self, *, timeout: float | None = None) -> dict[str, int]:
        """Return the gateway's counters over all clients, or an empty dict if it is unavailable.

        A gateway with secrets for several namespaces returns only the counters of this client's namespace,
        including its tenants. A tenant's view returns only the tenant's counters. Every reply also has
        `smallest_card_bytes`, the capacity of the smallest card for new dialogs.
        """
        call = self._call(wire.STATS, (), timeout)
        counters = self._execute(call, calls.stats_result)
        if counters is None:
            error = ProtocolError("STATS reply is not a JSON object of integers")
            self._thread.report(error)
            if self.config.strict:
                raise error
        return counters or {}

    def count_misses(self, reason: LoadMiss, keys: int) -> None:
        """Report that the engine did not use hits, so that the hit ratio excludes them. Does not block.

        Args:
            reason: The reason why the engine recomputes the blocks.
            keys: The number of unused hits. They are not counted while there is no session.
        """
        self._count(reason, keys)

    def count_skipped_lookup(self, keys: int) -> None:
        """Report keys that the engine was too busy to look up. They count as `lookup_declined` misses."""
        self._count(wire.LOOKUP_DECLINED, keys)

    def count_restored_tokens(self, tokens: int) -> None:
        """Report tokens that a request loaded instead of computing them. Call this on only one rank."""
        self._count(wire.RESTORED_TOKENS, tokens)

    def count_prompt_tokens(self, tokens: Mapping[TokenSource, int]) -> None:
        """Report all tokens of a prompt by their source. Call this on only one rank.

        The namespace's hit ratio is then computed from these tokens instead of the blocks of the lookups.
        """
        for source, count in tokens.items():
            self._count(source, count)

    def count_saved_prefill(self, seconds: float) -> None:
        """Report the estimated time that the engine would have needed to compute its restored tokens."""
        self._count(wire.PREFILL_SAVED_MS, round(seconds * 1000))

    def engine_history(self, *, timeout: float | None = None) -> list[dict[str, Any]]:
        """Return the engines that have used the namespace through this gateway, or an empty list on failure.

        docs/internals/protocol.md describes the entries under STATS.
        """
        call = calls.make_call(wire.STATS, (), self._timeout(timeout), flags=wire.HISTORY)
        return self._execute(call, calls.history_result)

    def announce(
        self, fingerprints: Mapping[str, Mapping[str, str]], state: Mapping[str, object] | None = None
    ) -> None:
        """Publish this engine's fingerprints for `clustercli stats`, replacing earlier ones. Does not block.

        The client resends the fingerprints in every new session. The gateway ignores a model that exceeds the
        limits below.

        Args:
            fingerprints: Maps up to 16 model names to the parts of each model's fingerprint. A model has up
                to 24 parts. Each part has a name of up to 24 lowercase letters, digits or underscores, and a
                digest of 8 hexadecimal digits.
            state: The engine's state, which docs/internals/protocol.md describes under ANNOUNCE.
        """
        self._transport.announce(wire.encode_announcement(fingerprints, state))

    def _timeout(self, timeout: float | None) -> float:
        return self.config.timeout if timeout is None else check_timeout(timeout)

    def _call(
        self,
        opcode: int,
        keys: Sequence[Key],
        timeout: float | None,
        values: Sequence[Value] = (),
        **options: Any,
    ) -> Call:
        return calls.make_call(opcode, keys, self._timeout(timeout), values, tenant=self._tenant, **options)

    def _count(self, selector: int, amount: int) -> None:
        if amount > 0:
            self._transport.count_outcome(selector, amount, self._tenant or "")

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
    """Create a client and wait for its first connection attempt, at most for twice `connect_timeout`.

    Args:
        socket: The gateway's Unix socket. Defaults to `$AKV_GATEWAY_SOCKET`, the socket in `$AKV_DIR`, the
            user's own `akv serve`, and then `/run/akv/gateway.sock`.
        namespace: Key space. Clients share blocks only within a namespace.
        **options: Other fields of `ClientConfig`.

    Returns:
        The client. If the gateway is absent, calls miss while the client reconnects in the background.

    Raises:
        TypeError: An option is unknown, or `namespace` is not a string.
        ValueError: An option is invalid.
        ClientError: The attempt failed and `strict` is set.
    """
    client = Client(ClientConfig(socket=socket, namespace=namespace, **options))
    client._thread.first_attempt.wait(2 * client.config.connect_timeout)
    if client.config.strict and not client.connected:
        client.close()
        addresses = " or ".join(map(str, client.config.addresses))
        raise client.last_error or GatewayUnavailableError(f"cannot reach gateway at {addresses}")
    return client
