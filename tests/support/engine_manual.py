"""The manual's command for an engine, and the checks that both engines must pass with it.

The engine, the connector and the gateway keep their default settings. On a busy machine, any single hit may
then be lost: a lookup or a load times out, the connector prefers to recompute, or a store is shed. Each check
therefore requires the correct output and the expected misses on every request, but retries an expected hit.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from akv_client.attach.engines import attach

from tests.support.engine_prompts import TOKENS, Server, StoredPrompt, wait_until_caching
from tests.support.engine_testbed import EngineTestbed, assert_same_output

_SHARED_TOKENS = 256
_PROMPTS_PER_RESTART = 8


def sglang_flags(socket: Path) -> list[str]:
    """Return the flags that `akv run` adds, for a server that a test starts in another way."""
    command = ["sglang", "serve"]
    return attach(command, {"socket": str(socket)})[len(command) :]


def check_restart(testbed: EngineTestbed, server: Server, restart: Callable[[], object]) -> None:
    """Require that a restarted server restores a prompt that it stored before the restart."""
    # Each prompt can be tried only once, because after a miss the restarted server stores the prompt itself.
    prompts = [wait_until_caching(testbed, server) for _ in range(_PROMPTS_PER_RESTART)]
    restart()
    for prompt in prompts:
        wait_until_caching(testbed, server)
        if prompt.is_restored():
            return
    raise AssertionError(f"none of {len(prompts)} prompts survived the restart")


def check_changed_token(testbed: EngineTestbed, server: Server) -> None:
    """Require that a hit ends before the block with a changed token, although the later tokens are equal."""

    def restores_the_shared_part() -> bool:
        tokens = list(wait_until_caching(testbed, server).tokens)
        tokens[_SHARED_TOKENS] ^= 1
        branch = server.complete(tokens)
        assert branch.cached_tokens <= _SHARED_TOKENS
        assert_same_output(branch, server.complete(tokens, cache_salt="recompute"))
        return branch.cached_tokens == _SHARED_TOKENS

    testbed.cluster.wait_until(restores_the_shared_part, "a hit for the shared part")


def check_isolation(testbed: EngineTestbed, server: Server, field: str) -> None:
    """Require that requests share blocks only if they agree in this field of the request body."""
    prompt = wait_until_caching(testbed, server)
    for tenant in ("alice", "bob"):
        fields = {field: tenant}
        assert prompt.repeat(**fields) == 0
        server.drop_local_cache()
        _wait_until_restored(testbed, prompt, **fields)


def check_weight_update(testbed: EngineTestbed, server: Server, load_weights: Callable[[str], None]) -> None:
    """Require that updated weights neither read nor replace the blocks of the original weights.

    Args:
        load_weights: Takes the name of a model in `tiny_models`.
    """
    prompt = wait_until_caching(testbed, server)
    load_weights("retrained/llama")
    try:
        wait_until_caching(testbed, server)
        retrained = server.complete(prompt.tokens, len(prompt.computed.token_ids))
        assert retrained.cached_tokens == 0
        assert retrained.token_ids != prompt.computed.token_ids
        server.drop_local_cache()
    finally:
        load_weights("llama")
    _wait_until_restored(testbed, prompt)


def check_corrupted_block(testbed: EngineTestbed, server: Server, metric: Callable[[str], float]) -> None:
    """Require that the load of a corrupted block fails, and that the output is still correct."""

    def load_fails() -> bool:
        prompt = wait_until_caching(testbed, server)
        StoredPrompt(testbed, server)  # Overwrites the host memory that still holds the right bytes.
        failures = metric("akv_load_failed_blocks_total")
        with testbed.card_fault("retrieve corrupt after=1 count=1"):
            prompt.repeat()
            is_injected = bool(testbed.affected_cards())
        wait_until_caching(testbed, server)  # An idle engine exports no metrics.
        return is_injected and metric("akv_load_failed_blocks_total") > failures

    testbed.cluster.wait_until(load_fails, "a load to meet the damaged block")


def check_dead_cards(testbed: EngineTestbed, server: Server) -> None:
    """Require that requests succeed without any card, and hit again as soon as one is back."""
    prompt = wait_until_caching(testbed, server)
    for card in testbed.cluster.cards:
        card.kill()
    assert prompt.repeat() == 0
    testbed.cluster.cards[0].start()
    wait_until_caching(testbed, server)


def check_dead_gateway(testbed: EngineTestbed, server: Server) -> None:
    """Require that requests succeed without the gateway, and that the connector reconnects afterwards."""
    prompt = wait_until_caching(testbed, server)
    testbed.cluster.gateway.dataplane.kill()
    assert prompt.repeat() == 0
    server.drop_local_cache()
    testbed.recover()
    _wait_until_restored(testbed, prompt)


def _wait_until_restored(testbed: EngineTestbed, prompt: StoredPrompt, **fields: object) -> None:
    testbed.cluster.wait_until(lambda: prompt.is_restored(**fields), f"a hit of {TOKENS} tokens")
