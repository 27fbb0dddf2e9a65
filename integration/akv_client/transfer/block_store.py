"""Block operations that turn every gateway failure into a miss after a bounded wait."""

from __future__ import annotations

import copy
import logging
import math
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import compress, takewhile
from typing import TypeVar

from akv_client.connector_options import ConnectorOptions
from akv_client.request import Request
from akv_client.transfer.backlog import wait_for_backlog
from akv_client.transfer.card_queue import TRICKLE_TOKENS_PER_SECOND, Outcome, Transfer
from akv_client.transfer.dialogs import Dialogs
from akv_client.transfer.gateway import Block, Gateway, Reply, block_size, client_of
from akv_client.transfer.parts import Part
from akv_client.transfer.rate import Rate
from akv_client.transfer.runner import Piece, TransferRunner
from akv_client.transfer.stats import Stats
from akv_client.transfer.tasks import Task, TaskLoop, completion, next_poll
from akv_client.transfer.writer import StoreResult, Writer
from akv_client.values import GetResult

logger = logging.getLogger(__name__)

_T = TypeVar("_T")

HUNG_DRIVE_SECONDS = 30.0
"""If `is_busy` stays True for longer, a drive or the gateway is hung. A hung card would have timed out."""


class BlockStore:
    """Runs a connector's lookups, loads and stores, and reports gateway failures as misses.

    The `async` methods are tasks: pass them to `submit` or `run`, or await them in another task. All tasks
    run on one background thread. The other methods are thread-safe, but a task must not call those that
    block: `run` and `close`.

    Loads and stores are queued per card, and continue as long as they make progress. After a transfer has
    failed, the gateway may still access its buffers in registered memory until `is_busy` returns False. A
    hung local drive can keep buffers busy indefinitely, so an engine must not wait for their release.

    Args:
        options: The gateway's address and the timeouts.
        arena_bytes: Gateway memory for staging buffers that are not registered with `client`.

    Attributes:
        runner: The cards' queues, for the tasks that give their loads buffers only on demand.

    Raises:
        OSError: The secret file cannot be read.
        ValueError: The namespace or the secret is invalid.
    """

    def __init__(self, options: ConnectorOptions, arena_bytes: int = 0) -> None:
        self.options = options
        self.client = options.connect(arena_bytes)
        self.stats = Stats()
        self._gateway = Gateway(self.client, self.stats, options.io_timeout)
        self._loop = TaskLoop(self.client)
        self.runner = TransferRunner(self._gateway, self._loop)
        self._dialogs = Dialogs(self._gateway)
        self._writer = Writer(self._gateway, self.runner, self._dialogs)
        self._closed = threading.Event()
        self._tenant: str | None = None

    def for_tenant(self, tenant: str | None) -> BlockStore:
        """Return a view whose lookups, loads, stores and `client` apply to a tenant, or to none.

        The view shares the connection, the thread, the cards' queues and the statistics with this store.
        """
        if tenant == self._tenant:
            return self
        view = copy.copy(self)
        view._tenant = tenant
        view.client = client_of(self._gateway.client, tenant)
        return view

    def submit(self, task: Task[_T]) -> Future[_T]:
        """Start a task in the background. Tasks start in the order of these calls.

        Returns:
            A future for the task's result. The future cannot be cancelled, and its callbacks run on the
            background thread.
        """
        return self._loop.submit(task)

    def run(self, task: Task[_T]) -> _T:
        """Run a task and block until it completes. Intended for engines that have their own I/O threads."""
        return self.submit(task).result()

    @property
    def available(self) -> bool:
        """False from a disconnect or a missed reply until the gateway responds again."""
        return self.client.connected

    # Lookups

    async def match_prefix(self, keys: Sequence[bytes], deadline: float) -> Reply[int]:
        """Count the leading keys that are stored.

        Args:
            keys: Results of `part_key` in prompt order.
            deadline: The `time.monotonic()` value at which the lookup times out. `io_timeout` also applies.

        Returns:
            The count, which is 0 if the gateway is unavailable, and the card of the last key found.
        """
        return await self._gateway.call("lookup", partial(self.client.submit_match_prefix, keys), 0, deadline)

    async def exists(self, keys: Sequence[bytes], deadline: float) -> Reply[list[bool]]:
        """Look up keys that need not be consecutive blocks. The arguments are those of `match_prefix`.

        Returns:
            True for each key that was found in time, and the card of the last one found.
        """
        submit = partial(self.client.submit_exists, keys)
        return await self._gateway.call("lookup", submit, [False] * len(keys), deadline)

    # Loads

    def create_load(self, card: int, size: int, tokens: int) -> Transfer:
        """Create a restore's transfer, without any I/O. The caller must `load` all its bytes or `cancel` it.

        Args:
            card: The card that the lookup returned, or 0.
            size: The bytes of all buffers that will be passed to `load`.
            tokens: The number of tokens to restore. The card counts as stalled if it falls too far behind
                `TRICKLE_TOKENS_PER_SECOND`.
        """
        return Transfer("load", card, size, tokens / TRICKLE_TOKENS_PER_SECOND, time.monotonic())

    async def load(
        self, transfer: Transfer, keys: Sequence[bytes], buffers: Sequence[Block], *, keep_copy: bool = True
    ) -> int:
        """Read a restore's next blocks. Calls may run concurrently, and a missing block aborts the restore.

        Args:
            transfer: The result of `create_load`. If the load stops early, `transfer.outcome` has the reason.
            keys: Results of `part_key` in prompt order.
            buffers: Per key, writable memory of exactly the value's size.
            keep_copy: As in `Client.submit_get`.

        Returns:
            The number of leading keys that arrived and filled their buffer exactly. The other buffers have
            undefined contents, and must not be reused while `is_busy`.
        """
        piece = self.plan_read(keys, buffers, keep_copy=keep_copy)
        self.runner.move(transfer, piece)
        return await self.finish_read(transfer, piece)

    def plan_read(self, keys: Sequence[bytes], buffers: Sequence[Block], *, keep_copy: bool) -> Piece:
        """Return a piece for `runner`, without any I/O. The arguments are those of `load`."""

        def submit(batch: slice, timeout: float) -> Request[list[GetResult]]:
            return self.client.submit_get(keys[batch], buffers[batch], keep_copy=keep_copy, timeout=timeout)

        return Piece(buffers, submit)

    async def finish_read(self, transfer: Transfer, piece: Piece) -> int:
        """Wait for a piece that `runner` has, and return the result of `load`."""
        arrived = await completion(piece.result)
        count = sum(takewhile(bool, arrived))
        behind_gap = compress(piece.sizes[count:], arrived[count:])
        self.stats.record("load_unused_bytes", sum(behind_gap))
        if transfer.outcome is Outcome.FAILED:
            self._dialogs.forget()
        return count

    async def load_chain(
        self, card: int, keys: Sequence[bytes], buffers: Sequence[Block], tokens: int
    ) -> int:
        """Create a load and read all of its blocks. See `create_load` and `load`."""
        return await self.load(self.create_load(card, sum(map(block_size, buffers)), tokens), keys, buffers)

    def cancel(self, transfer: Transfer) -> None:
        """Cancel a load without blocking. Reads that are in flight complete within `io_timeout`."""

        async def task() -> None:
            self.runner.cancel(transfer)

        self.submit(task())

    def load_rates(self) -> dict[int, Rate]:
        """Return the read rates of the cards that have been saturated, by id."""
        return self.runner.load_rates()

    # Stores

    async def store_parts(
        self, hashes: Sequence[bytes], parts: Mapping[bytes, Part], *, allow_gaps: bool = False
    ) -> StoreResult:
        """Copy parts of a prompt's blocks into the gateway's memory tier, which writes them to a card later.

        Blocks that the tier cannot take are written through to the prompt's card, unless it has them. Such a
        store is dropped if it waits for more than `MAX_STORE_WAIT`.

        The store first waits for earlier stores of the same prompt. Blocks that follow a missing block do not
        reach the card. The buffers must not change until this method has returned and `is_busy` is False.

        Args:
            hashes: The hashes of the prompt's blocks, from its start to the last one to store.
            parts: All of the writer's parts by name, including those that have no new block.
            allow_gaps: Also write blocks that follow a missing block, unless the missing block's store has
                just failed or been dropped. Such blocks are useful to an engine that has the prefix in its
                own cache, and loads only the blocks after it.

        Returns:
            The outcome, and the position in `hashes` before which all offered blocks are stored.
        """
        return await self._writer.store(hashes, parts, allow_gaps, self._tenant)

    @property
    def stores_wait_for_cards(self) -> bool:
        """True unless stores are going to the memory tier. Only a task may read this property."""
        return self._writer.waits_for_cards

    async def flush(self, deadline: float) -> bool:
        """Wait until the gateway has written the recent stores to its cards, and return False if it has not.

        Only a stopping engine may call this method, because it can delay other tasks.
        """
        dialogs = list(self._dialogs)
        self._dialogs.forget()
        return await wait_for_backlog(self._gateway, dialogs, deadline)

    def stored_until(self, hashes: Sequence[bytes]) -> Mapping[bytes, int]:
        """Return the `Dialog.stored_until` of a prompt's recent stores. Only a task may call this method."""
        return self._dialogs.find(hashes, self._tenant).stored_until

    # Memory and lifetime

    def is_busy(self, buffers: Sequence[Block]) -> bool:
        """Return True if the gateway may still access any of the buffers of a failed transfer."""
        return self._gateway.is_busy(buffers)

    async def wait_until_released(self, buffers: Sequence[Block]) -> bool:
        """Wait until `is_busy` is False and return True, or return False if `close` is called first.

        There is no deadline, because reusing the memory earlier could corrupt a block. A hung local drive
        can make the wait endless, even after the gateway has exited, so no request may depend on this wait.
        """
        warn_at = time.monotonic() + HUNG_DRIVE_SECONDS
        while self.is_busy(buffers):
            if self._closed.is_set():
                return False
            await next_poll()
            if time.monotonic() > warn_at:
                warn_at = math.inf
                logger.warning(
                    "akv: a hung gateway or drive holds memory of a failed transfer; run akv status"
                )
        return True

    def close(self) -> None:
        """Disconnect, and block until the unfinished tasks have completed with misses."""
        self._closed.set()
        self._loop.close()
