"""Concurrent chats on full caches, while cards and the gateway fail, give the output of a recompute.

The server has the manual's command and the default timeouts. Other storage backends have garbled the output
under memory pressure (SGLang issue 36179), and deadlocked the ranks in a prefetch (30760).
"""

import http.client
import random
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.server import Completion
from tests.support.engine_manual import sglang_flags
from tests.support.engine_prompts import wait_until_caching
from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import SglangServer
from tests.support.weight_replicas import is_same_reply

USERS = 6
CHATS = 20
MAX_CHAT_TOKENS = 1100
REPLY_TOKENS = 3
FAULTS = (
    None,
    "retrieve delay ms=2500 count=5",
    "retrieve corrupt after=7 count=2",
    "kill gateway",
    None,
    "store delay ms=2500 count=5",
    "freeze gateway",
    "retrieve short after=3 count=1",
    "kill card",
    "freeze card",
    "retrieve error after=9 count=1",
    None,
)


@pytest.fixture
def testbed(tmp_path: Path) -> Iterator[EngineTestbed]:
    """The cards and the memory tier are small enough to evict."""
    with LocalCluster(cards=3, capacity=8 << 20, settings={"memory_tier_size": 16 << 20}) as cluster:
        yield EngineTestbed(cluster, tmp_path)


@pytest.fixture
def reference(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> Iterator[SglangServer]:
    with SglangServer(testbed, fork_server, models / "llama", "--disable-radix-cache") as server:
        yield server


@contextmanager
def injected(testbed: EngineTestbed, fault: str | None) -> Iterator[None]:
    card = testbed.random.choice(testbed.cluster.cards)
    victims = {"card": card, "gateway": testbed.cluster.gateway.dataplane}
    match (fault or "").split():
        case []:
            yield
        case ["kill", victim]:
            victims[victim].kill()
            yield
        case ["freeze", victim]:
            victims[victim].suspend()
            try:
                yield
            finally:
                victims[victim].resume()
        case _:
            with testbed.card_fault(str(fault)):
                yield
    testbed.recover()


class Chats:
    """Chats that grow, branch, start again and sometimes share a system prompt."""

    def __init__(self, testbed: EngineTestbed, server: SglangServer) -> None:
        self._testbed = testbed
        self._server = server
        self._random: random.Random = testbed.random
        self._system_prompt = testbed.tokens(260)
        self._chats: list[list[int]] = [[] for _ in range(CHATS)]
        self.replies: list[tuple[list[int], Completion]] = []

    def take_turns(self, fault: str | None) -> None:
        """Send every chat's next turn, and abort some. The fault lasts from the first reply to the last."""
        prompts = [self._next_prompt(chat) for chat in self._random.sample(self._chats, CHATS)]
        aborted = {index: uuid4().hex for index in self._random.sample(range(USERS, CHATS), 2)}
        with ThreadPoolExecutor(USERS) as users:
            turns = [
                users.submit(self._ask, prompt, aborted.get(index)) for index, prompt in enumerate(prompts)
            ]
            wait(turns, return_when="FIRST_COMPLETED")
            with injected(self._testbed, fault):
                for index, request_id in sorted(aborted.items()):
                    self._abort(turns[index], request_id)
                self._chats = [prompt + turn.result() for prompt, turn in zip(prompts, turns, strict=True)]

    def _next_prompt(self, chat: list[int]) -> list[int]:
        if not chat or len(chat) > MAX_CHAT_TOKENS:
            chat = self._random.choice([[], self._system_prompt]) + self._testbed.tokens(320)
        elif self._random.random() < 0.15:
            chat = chat[: self._random.randrange(256, len(chat))]
        return chat + self._testbed.tokens(self._random.randrange(1, 200))

    def _ask(self, prompt: list[int], abort_id: str | None) -> list[int]:
        if abort_id:
            body = {"input_ids": prompt, "sampling_params": {"max_new_tokens": 100}, "rid": abort_id}
            status, text = self._server.request("POST", "/generate", body)
            assert status == http.client.OK or "abort" in text.lower(), text
            return []
        reply = self._server.complete(prompt, REPLY_TOKENS)
        self.replies.append((prompt, reply))
        return reply.token_ids

    def _abort(self, turn: Future[list[int]], request_id: str) -> None:
        """Repeat the abort until the request has arrived and ended. It is then often in its prefetch."""
        while not wait([turn], timeout=0.05).done:
            self._server.call("POST", "/abort_request", {"rid": request_id})


@pytest.mark.parametrize(
    "ranks",
    [
        pytest.param(1, marks=pytest.mark.no_memory_tier),
        pytest.param(2, marks=pytest.mark.no_memory_tier),
        pytest.param(2, id="2-memory"),
    ],
)
def test_chats_under_pressure_and_faults(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path, reference: SglangServer, ranks: int
) -> None:
    flags = sglang_flags(testbed.cluster.gateway.socket)
    with SglangServer(testbed, fork_server, models / "llama", *flags, f"--tp-size={ranks}") as server:
        wait_until_caching(testbed, server.wait_ready())
        hits_before = server.metric("akv_hit_blocks_total")
        chats = Chats(testbed, server)
        for fault in FAULTS:
            chats.take_turns(fault)
        restored = server.metric("akv_hit_blocks_total") - hits_before
        wait_until_caching(testbed, server)  # Its flushes fail if a transfer still holds a page.
        server.check_log()

    reference.wait_ready()
    hits = [(prompt, reply) for prompt, reply in chats.replies if reply.cached_tokens]
    wrong = [
        f"{reply.cached_tokens} of {len(prompt)} tokens cached"
        for prompt, reply in hits
        if not is_same_reply(reply, reference.complete(prompt, REPLY_TOKENS))
    ]
    print(f"{len(hits)} hits in {len(chats.replies)} requests, with {restored:.0f} pages from the cards")
    assert not wrong
    assert restored > len(FAULTS) * USERS
    assert any(card.stats()["evictions"] for card in testbed.cluster.cards)
