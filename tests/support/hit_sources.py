"""Checks whether an engine's hits come from the memory tier or from a card."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from akv.cli.local.gateway import GatewayMonitor
from tests.support.akv_command import START_TIMEOUT, start_akv
from tests.support.engine_prompts import Server, StoredPrompt, wait_until_caching
from tests.support.engine_testbed import EngineTestbed
from tests.support.procs import START, wait_until

# With the default timeouts, a busy machine may lose any single hit. The engine then stores that prompt again,
# so each attempt needs a prompt of its own.
_ATTEMPTS = 4


def count_hits(gateway: GatewayMonitor) -> Counter[str]:
    """Return the values that a gateway has read, under "memory" and under the serials of its cards."""
    status = gateway.status()
    by_card = {card.serial: card.metrics["hits_total"] for card in status.cards}
    return Counter(by_card | {"memory": status.counters["memory_hits"]})


@contextmanager
def _serve(directory: Path) -> Iterator[GatewayMonitor]:
    with (
        start_akv("serve", "--dir", directory, "--capacity=256M") as server,
        closing(GatewayMonitor(directory)) as gateway,
    ):
        server.wait_line("Ready", START_TIMEOUT, after=START)
        yield gateway
        server.send_signal(signal.SIGTERM)
        assert server.wait_exit(START_TIMEOUT) == 0


def _sources(gateway: GatewayMonitor, prompts: list[StoredPrompt]) -> set[str]:
    """Return the sources of the first prompt that is restored completely."""
    for prompt in prompts:
        before = count_hits(gateway)
        if prompt.is_restored():
            return set(count_hits(gateway) - before)
    raise AssertionError(f"none of {len(prompts)} prompts was restored")


def check_restarts_under_akv_serve(
    testbed: EngineTestbed, directory: Path, engine: Server, start_engine: Callable[[], object]
) -> None:
    """Require hits from memory after an engine's restart, and from the drive after the server's restart.

    Args:
        testbed: Provides the prompts. Its cluster is not used.
        directory: The directory for `akv serve`, whose `gateway.sock` the engine uses.
        engine: The engine, which need not be running.
        start_engine: Kills the engine if it is running, starts it, and waits until it is ready.
    """
    with _serve(directory) as gateway:
        start_engine()
        wait_until_caching(testbed, engine)
        wait_until(lambda: gateway.status().counters["memory_tier_ready_bytes"] > 32 << 20, "ready pages")
        prompts = [StoredPrompt(testbed, engine) for _ in range(2 * _ATTEMPTS)]
        start_engine()
        wait_until_caching(testbed, engine)
        assert _sources(gateway, prompts[:_ATTEMPTS]) == {"memory"}

    with _serve(directory) as gateway:
        wait_until_caching(testbed, engine)
        assert _sources(gateway, prompts[_ATTEMPTS:]) == gateway.active_cards()
