"""The requests that the benchmark times on one engine. All times are in seconds."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import islice, pairwise
from typing import Any, NamedTuple

from bench import process_trees
from bench.gpu.engine import Engine
from bench.restores import random_prompt
from bench.vllm.server import Completion

USERS = 16
# Every prompt ends this many tokens after its last chunk, as the engine must compute something.
TAIL_TOKENS = 16

# Log probabilities and the echo of a prompt would add to every system's times.
_PLAIN_REPLY = {"logprobs": None, "return_token_ids": False}
_USER_TOKENS = 1000
_WARM_UP_TOKENS = 30
_QUIET_TOKENS = 100
_NEW_PROMPTS_IN_FLIGHT = 8
_CONVERSATIONS_IN_FLIGHT = 6
_TURNS = 8
_QUESTION_TOKENS = 192
_ANSWER_TOKENS = 32


def first_token(engine: Engine, prompt: list[int]) -> Completion:
    return engine.complete(prompt, max_tokens=1, **_PLAIN_REPLY)


class Decoding(NamedTuple):
    """The times between one user's tokens, before and during the `restores`."""

    quiet_gaps: list[float]
    busy_gaps: list[float]
    restores: list[Completion]


def _token_times(engine: Engine, connection: HTTPConnection) -> Iterator[float]:
    for event in engine.events(connection):
        for choice in event["choices"]:
            yield from [time.perf_counter()] * len(choice["token_ids"])


def _gaps(times: Sequence[float]) -> list[float]:
    return [later - earlier for earlier, later in pairwise(times)]


def decode(engine: Engine, stored_prompts: Sequence[list[int]]) -> Decoding:
    """Let `USERS` users decode, first alone, and then while the prompts are sent one after the other."""
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        fields: dict[str, Any] = {"logprobs": None, "kv_transfer_params": {"max_offload_tokens": 0}}
        users = [
            stack.enter_context(closing(engine.send([user], _USER_TOKENS, **fields))) for user in range(USERS)
        ]
        times = _token_times(engine, users[-1])
        quiet = list(islice(times, _WARM_UP_TOKENS, _WARM_UP_TOKENS + _QUIET_TOKENS))
        restores = pool.submit(lambda: [first_token(engine, prompt) for prompt in stored_prompts])
        busy = [quiet[-1]]
        for arrival in times:
            busy.append(arrival)
            if restores.done():
                break
        return Decoding(_gaps(quiet), _gaps(busy), restores.result())


def send_together(engine: Engine, prompts: Sequence[list[int]]) -> tuple[float, list[Completion]]:
    """Keep the GPU busy with the prompts. Return the time until the last reply, and the replies."""
    started = time.perf_counter()
    with ThreadPoolExecutor(_NEW_PROMPTS_IN_FLIGHT) as pool:
        replies = list(pool.map(lambda prompt: first_token(engine, prompt), prompts))
    return time.perf_counter() - started, replies


class Serving(NamedTuple):
    """The `turns` after each conversation's first one, and the time and CPU time that they took."""

    turns: list[Completion]
    seconds: float
    cpu_seconds: float


def converse(engine: Engine, documents: Sequence[list[int]]) -> Serving:
    """Hold a conversation about each document. The one that has waited longest gets the next turn."""
    waiting = deque(documents)

    def take_turn(number: int) -> Completion:
        prompt = waiting.popleft() + random_prompt(_QUESTION_TOKENS, f"question {number}")
        reply = engine.complete(prompt, _ANSWER_TOKENS, logprobs=None)
        waiting.append(prompt + reply.token_ids)
        return reply

    pids = engine.pids()
    count = len(documents)
    with ThreadPoolExecutor(_CONVERSATIONS_IN_FLIGHT) as pool:
        list(pool.map(take_turn, range(count)))
        engine.wait_idle()
        cpu_before = process_trees.cpu_seconds(pids)
        started = time.perf_counter()
        turns = list(pool.map(take_turn, range(count, count * _TURNS)))
        seconds = time.perf_counter() - started
    return Serving(turns, seconds, process_trees.cpu_seconds(pids) - cpu_before)
