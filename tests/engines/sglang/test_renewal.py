"""Under a maximum age, SGLang renews the pages from a missing one on, and no others."""

from pathlib import Path

import pytest

from tests.support.engine_testbed import MEMORY_TIER, NO_MEMORY_TIER, EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.renewal import assert_one_recompute_per_period, run_aging_cluster
from tests.support.sglang_backend import Backend
from tests.support.sglang_server import CACHE_FLAGS, PAGE, SglangServer

pytestmark = pytest.mark.usefixtures("steady_memory")

VALUES_PER_PAGE = 2  # K and V.


def test_conversation_is_recomputed_once_per_period(
    fork_server: ForkServer, models: Path, tmp_path: Path
) -> None:
    def take_turn() -> bool:
        earlier = len(chat)
        chat.extend(testbed.tokens(PAGE // 2))
        reply = server.complete([*chat, 1], 1)
        server.drop_local_cache()
        return reply.cached_tokens < earlier - earlier % PAGE

    with run_aging_cluster() as cluster:
        testbed = EngineTestbed(cluster, tmp_path)
        chat = testbed.tokens(32 * PAGE)  # SGLang does not look up a short prompt.
        with SglangServer(testbed, fork_server, models / "llama", *CACHE_FLAGS) as server:
            server.wait_ready().wait_for_keys()
            assert_one_recompute_per_period(take_turn)
            server.check_log()


@pytest.mark.parametrize("tier", [MEMORY_TIER, NO_MEMORY_TIER], ids=["memory", "no_memory"])
def test_ancestors_before_a_gap_keep_their_age(
    fork_server: ForkServer, models: Path, tmp_path: Path, tier: dict[str, int]
) -> None:
    def count_writes(*nodes: list[int], is_repeat: bool) -> float:
        before = testbed.counter("stored") - testbed.counter("puts_duplicate")
        backend.rpc.store_nodes(keys, nodes, is_repeat)
        testbed.wait_for_backlog()
        return (testbed.counter("stored") - testbed.counter("puts_duplicate") - before) / VALUES_PER_PAGE

    with run_aging_cluster(max_age=3600, **tier) as cluster:
        testbed = EngineTestbed(cluster, tmp_path)
        keys = [testbed.random.randbytes(32).hex() for _ in range(6)]
        with Backend(testbed, fork_server, models / "llama") as backend:
            backend.wait_ready().open(io_timeout=60)
            assert count_writes([0, 1, 2], [4, 5], is_repeat=False) == 5
            assert count_writes([0, 1], [2, 3], [4, 5], is_repeat=True) == 3
            assert count_writes([0, 1], [2, 3], [4, 5], is_repeat=True) == 0
