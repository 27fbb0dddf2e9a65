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


def converse(clients: Sequence[Client | SimulatedClient], settle: Callable[[Any], None]) -> Iterator[object]:
    """Move a conversation between the servers, and yield what each server finds after each turn."""

    def call(submit: Callable[..., Any], *arguments: object, **options: object) -> Any:
        request = submit(*arguments, timeout=DEFAULT_TIMEOUT, **options)
        settle(request)
        return request

    def buffers(keys: list[bytes]) -> list[memoryview]:
        return [memoryview(bytearray(4096)) for _ in keys]

    for turn, (server, step) in enumerate(TURNS):
        client = clients[server]
        start = 2 * turn
        if read := KEYS[:start:step]:
            yield call(client.submit_get, read, buffers(read), keep_copy=turn != 2).result()
        anchored = partial(call, anchor=HASHES[start + 1])
        call(client.submit_anchor, HASHES[: start + 2])
        stored = anchored(client.submit_exists, KEYS[: start + 2])
        yield stored.result(), stored.card == stored.own_card
        new = KEYS[start : start + 2]
        # One turn's store is dropped, so that its values reach the card through the memory tier.
        yield anchored(client.submit_put, new, buffers(new), KEYS[:start], memory_only=turn == 4).result()
        if turn == 1:
            refill = KEYS[start + 2 : start + 3]
            yield call(client.submit_put, refill, buffers(refill), new, memory_only=True).result()
        for other in clients:
            for lookup in (other.submit_match_prefix, other.submit_exists):
                found = call(lookup, KEYS)
                yield found.result(), found.own_keys, found.memory_keys
                yield found.card == found.own_card, found.card == MEMORY_CARD


@pytest.mark.usefixtures("steady_memory")
def test_model_agrees_with_the_real_gateways() -> None:
    clock = Clock()
    hosts = [Server(clock) for _ in range(SERVERS)]
    cards = Cards(clock, hosts, SERVERS, seed=1)
    gateways = [Gateway(cards, host, has_peers=True, memory_bytes=MEMORY_BYTES) for host in hosts]
    models = [SimulatedClient(clock, gateway) for gateway in gateways]
    expected = list(converse(models, lambda _request: clock.sleep(1)))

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
        assert list(converse(clients, settle)) == expected
