"""Prompts that check a real server's restored output against the output that it computed itself."""

from __future__ import annotations

from typing import Any, Protocol

from bench.vllm.server import Completion
from tests.support.engine_testbed import EngineTestbed, assert_same_output

# A multiple of every chunk size and page size in the tests. SGLang does not prefetch fewer than 256 tokens.
TOKENS = 512
_REPLY_TOKENS = 4


class Server(Protocol):
    """The interface that the vLLM and SGLang test servers share."""

    def complete(self, prompt: list[int], max_tokens: int = ..., **fields: Any) -> Completion: ...

    def drop_local_cache(self) -> None: ...


class StoredPrompt:
    """A new prompt that the server has computed and offered to the cards, and no longer has in its memory."""

    def __init__(self, testbed: EngineTestbed, server: Server) -> None:
        self._server = server
        self.tokens = testbed.tokens(TOKENS + 5)
        self.computed = server.complete(self.tokens, _REPLY_TOKENS)
        assert self.computed.cached_tokens == 0
        server.drop_local_cache()

    def repeat(self, **fields: object) -> int:
        """Require the same output again, and return the number of cached tokens."""
        completion = self._server.complete(self.tokens, _REPLY_TOKENS, **fields)
        assert_same_output(completion, self.computed)
        return completion.cached_tokens

    def is_restored(self, **fields: object) -> bool:
        """Repeat the prompt, drop it from the server's memory again, and return True if it was a full hit."""
        cached = self.repeat(**fields)
        self._server.drop_local_cache()
        return cached == TOKENS


def wait_until_caching(testbed: EngineTestbed, server: Server) -> StoredPrompt:
    """Try new prompts until one is restored, which proves that it is fully stored. Return that prompt."""
    prompts: list[StoredPrompt] = []

    def restores() -> bool:
        prompts.append(StoredPrompt(testbed, server))
        return prompts[-1].is_restored()

    testbed.cluster.wait_until(restores, "the engine to use the cache")
    return prompts[-1]
