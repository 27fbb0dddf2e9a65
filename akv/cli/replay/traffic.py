"""Background traffic that shows which dialogs a fault affects."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import cycle
from typing import Self

from akv.cli.local.gateway import GatewayMonitor
from akv.cli.local.process import wait_until
from akv.cli.replay.replayer import Prompt, Replayer, ReplayStats, block_value


@dataclass(eq=False)
class Observation:
    """The requests served during an interval. `missed` lists the dialogs that had an incomplete hit."""

    stats: ReplayStats = field(default_factory=ReplayStats)
    missed: set[int] = field(default_factory=set)


class Traffic:
    """Requests the dialogs of a trace in a loop, on a thread that runs inside the `with` block.

    A dialog is a prompt that no other prompt extends. Its last block is never copied as part of a shared
    prefix, so exactly one card holds the whole dialog. Dialogs are identified by their index in `dialogs`.

    Half of each card's dialogs are stored again after a miss, as an engine would do. The dialogs in
    `read_only` are never stored again, so they hit again only if their card recovers with its data.

    Args:
        replayer: Serves the requests.
        prompts: The trace, in arrival order.
        pause: Seconds between requests.
    """

    def __init__(self, replayer: Replayer, prompts: Sequence[Prompt], pause: float) -> None:
        self.replayer = replayer
        self._prompts = prompts
        self._pause = pause
        extended = {key for keys in prompts for key in keys[:-1]}
        self.dialogs = list({keys[-1]: keys for keys in prompts if keys[-1] not in extended}.values())
        self.dialogs_by_card: dict[str, set[int]] = {}
        self.read_only: set[int] = set()
        self._observations: list[Observation] = []
        self._served = 0
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._executor = ThreadPoolExecutor(1)

    def __enter__(self) -> Self:
        self._loop: Future[None] = self._executor.submit(self._run)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stopping.set()
        self._executor.shutdown()
        self._loop.result()

    def populate(self, gateway: GatewayMonitor) -> list[int]:
        """Replay the trace once and fill in `dialogs_by_card`. The gateway must be otherwise idle.

        Returns:
            The number of blocks that each prompt hit.
        """
        unplaced = {keys[-1]: dialog for dialog, keys in enumerate(self.dialogs)}
        hits = []
        for keys in self._prompts:
            before = gateway.puts_by_card()
            hits.append(self.replayer.serve(keys).hit_blocks)
            written = self._written_cards(before, gateway)
            if keys[-1] in unplaced:
                card = self._locate(keys, written, gateway)
                self.dialogs_by_card.setdefault(card, set()).add(unplaced.pop(keys[-1]))
        self.read_only = {
            dialog for dialogs in self.dialogs_by_card.values() for dialog in sorted(dialogs)[::2]
        }
        return hits

    @contextmanager
    def observe(self) -> Iterator[Observation]:
        """Record the requests served inside the `with` block and during one more pass over all dialogs.

        Yields:
            The observation, which is complete once the block has exited. Entering and exiting wait for
            requests.
        """
        self.wait_requests(1)  # Exclude the request that is already in flight.
        observation = Observation()
        with self._lock:
            self._observations.append(observation)
        try:
            yield observation
            self.wait_pass()
        finally:
            with self._lock:
                self._observations.remove(observation)

    def wait_pass(self) -> None:
        """Wait until every dialog has been requested once from now on.

        Raises:
            WaitTimeoutError: The requests have stalled.
        """
        self.wait_requests(len(self.dialogs) + 1)

    def wait_requests(self, count: int) -> None:
        target = self._served + count
        wait_until(lambda: self._served >= target or self._loop.done(), f"{count} requests", 120 + count / 10)
        if self._loop.done():
            self._loop.result()

    def _written_cards(self, before: dict[str, int], gateway: GatewayMonitor) -> list[str]:
        client = self.replayer.client
        wait_until(lambda: not client.stats().get("prefix_copies_pending"), "prefix copies to finish")
        return [serial for serial, puts in gateway.puts_by_card().items() if puts > before[serial]]

    def _locate(self, keys: Prompt, written: list[str], gateway: GatewayMonitor) -> str:
        """Return the serial of the card that stores a new prompt, among the cards in `written`."""
        # A second card may have received a copy of a popular prefix. The last block is written only to the
        # prompt's own card, so store that block again to identify the card.
        while len(written) > 1:
            before = gateway.puts_by_card()
            client = self.replayer.client
            client.delete(keys[-1:])
            client.put(keys[-1:], [block_value(keys[-1], self.replayer.block_bytes)], prefix=keys[:-1])
            written = self._written_cards(before, gateway)
        return written[0]

    def _run(self) -> None:
        for dialog, keys in cycle(enumerate(self.dialogs)):
            if self._stopping.wait(self._pause):
                return
            stats = self.replayer.serve(keys, store=dialog not in self.read_only)
            with self._lock:
                for observation in self._observations:
                    observation.stats.add(stats)
                    if stats.hit_blocks < len(keys):
                        observation.missed.add(dialog)
                self._served += 1
