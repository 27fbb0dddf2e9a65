"""The simulated gateways of `bench.agents` use their memory and their cards as the real gateways do."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest
from akv_client import Client, connect
from akv_client.values import MEMORY_CARD

from akv.cli.local.process import DEFAULT_TIMEOUT
from bench.agents.client import SimulatedClient
from bench.agents.clock import Clock
from bench.agents.gateway import Cards, Gateway
from bench.agents.links import Server
from tests.support.engine_testbed import GATEWAY_SETTINGS
from tests.support.own_cards import run_servers

SERVERS = 3
MEMORY_BYTES = 64 << 20
# Each turn has its server, and the step between the blocks that it reads. Skipped blocks leave gaps.
TURNS = [(0, 1), (1, 1), (0, 1), (2, 2), (1, 3), (2, 1), (0, 1)]
HASHES = [f"hash {position}".encode() for position in range(2 * len(TURNS))]
KEYS = [f"key {position}".encode() for position in range(len(HASHES))]
WRITTEN_THROUGH_TURN = 4
# The stores of a second prompt, each as the start of its prefix, its first block and its end. The first store
# follows a gap, the third names too little of its prefix, and the last also writes what only the tier has.
STORES_WITH_GAPS = [(0, 2, 4), (0, 0, 2), (3, 4, 5), (0, 5, 6)]

Clients = Sequence[Client | SimulatedClient]
Call = Callable[..., Any]


def buffers(keys: list[bytes]) -> list[memoryview]:
    return [memoryview(bytearray(4096)) for _ in keys]


def look_up(clients: Clients, call: Call, keys: list[bytes]) -> Iterator[object]:
    """Yield what each server finds. A server finds another's values only on that server's card."""
    for client in clients:
        for lookup in (client.submit_match_prefix, client.submit_exists):
            found = call(lookup, keys)
            yield found.result(), found.own_keys, found.memory_keys
            yield found.card == found.own_card, found.card == MEMORY_CARD


def converse(clients: Clients, call: Call) -> Iterator[object]:
    """Move a conversation between the servers."""
    for turn, (server, step) in enumerate(TURNS):
        client = clients[server]
        start = 2 * turn
        if read := KEYS[:start:step]:
            yield call(client.submit_get, read, buffers(read), keep_copy=turn != 2).result()
        memory_only = turn != WRITTEN_THROUGH_TURN
        anchored = partial(call, anchor=HASHES[start + 1])
        call(client.submit_anchor, HASHES[: start + 2], memory_only=memory_only)
        new = KEYS[start : start + 2]
        put = anchored(client.submit_put, new, buffers(new), KEYS[:start], memory_only=memory_only)
        yield put.result(), put.memory_keys
        stored = anchored(client.submit_exists, KEYS[: start + 2])
        yield stored.result(), stored.card == stored.own_card
        yield from look_up(clients, call, KEYS)


def store_with_gaps(clients: Clients, call: Call) -> Iterator[object]:
    client = clients[0]
    keys = [b"other " + key for key in KEYS]
    hashes = [b"other " + each for each in HASHES]
    anchored = 0
    for prefix_start, start, end in STORES_WITH_GAPS:
        if end > anchored:
            call(
                client.submit_anchor,
                hashes[max(anchored - 1, 0) : end],
                extend=anchored > 0,
                memory_only=True,
            )
            anchored = end
        new = keys[start:end]
        prefix = keys[prefix_start:start]
        put = call(
            client.submit_put, new, buffers(new), prefix, anchor=hashes[anchored - 1], memory_only=True
        )
        yield put.result(), put.memory_keys
        yield from look_up(clients, call, keys)


def observe(clients: Clients, settle: Callable[[Any], None]) -> list[object]:
    """Run the scenarios. `settle` waits for a request, and for the writes that it causes."""

    def call(submit: Call, *arguments: object, **options: object) -> Any:
        request = submit(*arguments, timeout=DEFAULT_TIMEOUT, **options)
        settle(request)
        return request

    return [*converse(clients, call), *store_with_gaps(clients, call)]


@pytest.mark.usefixtures("steady_memory")
def test_model_agrees_with_the_real_gateways() -> None:
    clock = Clock()
    hosts = [Server(clock) for _ in range(SERVERS)]
    cards = Cards(clock, hosts, SERVERS, seed=1)
    gateways = [Gateway(cards, host, has_peers=True, memory_bytes=MEMORY_BYTES) for host in hosts]
    models = [SimulatedClient(clock, gateway) for gateway in gateways]
    expected = observe(models, lambda _request: clock.sleep(1))

    settings = {**GATEWAY_SETTINGS, "memory_tier_size": MEMORY_BYTES}
    with run_servers(SERVERS, settings=settings) as servers, ExitStack() as stack:

        def settle(request: Any) -> None:
            request.result()
            for server in servers:
                server.wait_for_copies()

        clients = [
            stack.enter_context(connect(server.gateway.socket, namespace="test", immutable_values=True))
            for server in servers
        ]
        # A real tier skips a value while it has no ready page, and the model never does.
        for server in servers:
            server.wait_for_memory_pages(MEMORY_BYTES // 2)
        assert observe(clients, settle) == expected
