"""An emulated engine as a replica of a `WeightHistory`."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from bench.vllm.emulated.results import Reply
from tests.support.weight_history import Prompt

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

# The engine caches fewer adapters than a history uses, so it must read their files again.
LORA_FLAGS = {"enable_lora": True, "max_loras": 1, "max_cpu_loras": 2, "max_lora_rank": 1}
REPLY_TOKENS = 2
_LONG_REPLY_TOKENS = 100


class EmulatedReplica:
    """A replica that checks each byte of KV that a request reads, and raises `WrongKvError` on a mismatch.

    Args:
        start: Starts an engine with a version of the weights.
        seed: Determines how many steps a request of `begin` runs before the weights or adapters change.
    """

    update_methods = ("reload_weights", "write_tensor", "direct", "direct with reset", "sleep")
    adapter_methods = ("in place", "new number", "first request")

    def __init__(self, start: Callable[[int], Engine], seed: str) -> None:
        self.engine = start(0)
        self._start = start
        self._random = random.Random(seed)
        self._replies: dict[str, Reply] = {}

    def complete(self, prompt: Prompt, adapter: str | None) -> Reply:
        if self._random.random() < 0.2:
            self.engine.score(prompt, self._random.choice([0, len(prompt) // 2]), adapter)
        return self.engine.complete(prompt, REPLY_TOKENS, adapter)

    def begin(self, prompt: Prompt, adapter: str | None) -> Callable[[], Sequence[int]]:
        request_id = self.engine.submit(prompt, _LONG_REPLY_TOKENS, adapter=adapter)
        # The request is then queued, in its lookup, loading or running.
        self.engine.step(self._random.choice([0, 1, 2, 4, 8, 30]))

        def finish() -> list[int]:
            self.engine.wait_idle()
            self._replies |= {reply.request_id: reply for reply in self.engine.take_replies()}
            reply = self._replies.pop(request_id)
            assert reply.finish_reason in ("length", "abort")
            return reply.token_ids

        return finish

    def update(self, version: int, method: str) -> None:
        if method == "sleep":
            self.engine.sleep_and_wake(version, keep_requests=self._random.random() < 0.5)
        elif method == "direct":
            self.engine.update_weights(version, direct=True)
        elif method == "direct with reset":  # The connector can detect this update only through the reset.
            self.engine.wait_idle()
            self.engine.update_weights(version, "write_tensor", direct=True)
            self.reset(full=False)
        else:
            self.engine.update_weights(version, method)

    def load_adapter(self, name: str, version: int, method: str) -> None:
        self.engine.write_adapter(name, version)
        self.engine.load_adapter(name, in_place=method == "in place", preload=method != "first request")

    def overwrite_adapter(self, name: str, version: int) -> None:
        self.engine.write_adapter(name, version)

    def reset(self, *, full: bool) -> None:
        assert self.engine.reset(connector=full)

    def restart(self, version: int) -> None:
        self.engine = self._start(version)

    def wait_for_stores(self) -> None:
        self.engine.wait_idle()
