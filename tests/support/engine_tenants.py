"""The check of tenants that both real engines must pass."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from secrets import token_hex

from akv.cli.local import LocalCluster, WaitTimeoutError
from controlplane.model.namespace_names import split_name
from controlplane.model.token_sources import RESTORED_SOURCES, TENANT_COUNTERS, TOKEN_SOURCES
from tests.support.engine_prompts import TOKENS, Server
from tests.support.engine_testbed import EngineTestbed, assert_same_output

TENANTS = "quiet,flood,cleared"
CARD_BYTES = 8 << 20
SECRET = token_hex(16)
# A token of the tiny Llama has 1 KiB of KV, so the flood writes twice the card's size.
_FLOOD_PROMPTS = 2 * CARD_BYTES // (TOKENS << 10)


def counter_by_tenant(cluster: LocalCluster, *names: str, namespace: str = "default") -> Counter[str]:
    """Return the sum of some counters of each tenant. The tenant "" has the requests without a tenant."""
    status = cluster.gateway.status()
    counts: Counter[str] = Counter()
    for entry in status.tenants:
        if split_name(entry.name)[0] == namespace:
            values = dict(zip(TENANT_COUNTERS, entry.counts, strict=True))
            counts[split_name(entry.name)[1]] = sum(values[name] for name in names)
    counts[""] = sum(status.namespaces[namespace].counters[name] for name in names) - counts.total()
    return +counts


def expect_by_tenant(
    cluster: LocalCluster, names: list[str], expected: Counter[str], namespace: str = "default"
) -> None:
    """Wait until `counter_by_tenant` has the expected result."""

    def actual() -> Counter[str]:
        return counter_by_tenant(cluster, *names, namespace=namespace)

    with suppress(WaitTimeoutError):
        cluster.wait_until(lambda: actual().total() >= expected.total(), f"the counts of {names}")
    assert actual() == +expected, (names, actual(), expected)


def check_tenants(testbed: EngineTestbed, server: Server, count_prompt_tokens: Callable[[], float]) -> None:
    """Check a server with the option `TENANTS`, on a cluster with one card of `CARD_BYTES`.

    Args:
        count_prompt_tokens: Returns the engine's own count of all prompt tokens.
    """
    cluster = testbed.cluster
    prompt = testbed.tokens(TOKENS + 5)
    computed = server.complete(prompt, 4, cache_salt="reference")
    prompt_tokens: Counter[str] = Counter()
    restored: Counter[str] = Counter()

    def is_hit(name: str) -> bool:
        completion = server.complete(prompt, 4, cache_salt=f"{name}:{SECRET}")
        assert_same_output(completion, computed)
        assert completion.cached_tokens in (0, TOKENS)
        tenant = name if name in TENANTS.split(",") else ""
        prompt_tokens[tenant] += len(prompt)
        restored[tenant] += completion.cached_tokens
        server.drop_local_cache()
        testbed.wait_for_backlog()
        return completion.cached_tokens == TOKENS

    def flood() -> list[int]:
        tokens = testbed.tokens(TOKENS + 5)
        server.complete(tokens, 1, cache_salt=f"flood:{SECRET}")
        server.drop_local_cache()
        testbed.wait_for_backlog()
        return tokens

    assert not is_hit("quiet")
    first_flooded, *_ = [flood() for _ in range(_FLOOD_PROMPTS)]
    testbed.restart(cluster.gateway)  # This empties the memory tier, and resets the counters.
    prompt_tokens.clear()
    engine_tokens = count_prompt_tokens()
    assert is_hit("quiet")
    assert server.complete(first_flooded, 1, cache_salt=f"flood:{SECRET}").cached_tokens == 0
    prompt_tokens["flood"] += len(first_flooded)

    assert [is_hit(name) for name in ("cleared", "unlisted") * 2] == [False, False, True, True]
    with cluster.gateway.connect(namespace="default") as client:
        assert client.for_tenant("cleared").clear_namespace()
    assert [is_hit(name) for name in ("cleared", "quiet", "unlisted", "cleared")] == [False, True, True, True]

    expect_by_tenant(cluster, [f"tokens_{source}" for source in TOKEN_SOURCES], prompt_tokens)
    expect_by_tenant(cluster, [f"tokens_{source}" for source in RESTORED_SOURCES], restored)
    with cluster.gateway.connect(namespace="default") as client:
        assert client.for_tenant("quiet").stats()["restored_tokens"] == restored["quiet"]
    cluster.wait_until(
        lambda: count_prompt_tokens() - engine_tokens == prompt_tokens.total(), "the engine's own count"
    )


def assert_no_secret(cluster: LocalCluster, *texts: str) -> None:
    """Require that the salts' secret is in none of `texts`, and in no file or status of the cluster."""
    files = [path for path in cluster.directory.rglob("*") if path.is_file()]
    assert files
    assert not [path for path in files if SECRET.encode() in path.read_bytes()]
    assert not [text for text in (*texts, str(cluster.gateway.status())) if SECRET in text]
