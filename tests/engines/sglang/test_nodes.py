"""An SGLang engine on two nodes restores its prompts, although each node has a private cache."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.ports import HOST, server_port
from tests.support.engine_prompts import TOKENS, StoredPrompt
from tests.support.engine_testbed import GATEWAY_SETTINGS, EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import CACHE_FLAGS, SglangServer


@pytest.mark.parametrize("parallelism", ["tp", "pp"])
@pytest.mark.parametrize("model", ["llama", "mla"])
def test_each_node_restores_from_its_own_cache(
    testbed: EngineTestbed,
    fork_server: ForkServer,
    models: Path,
    tmp_path: Path,
    model: str,
    parallelism: str,
) -> None:
    flags = [
        *CACHE_FLAGS,
        f"--{parallelism}-size=2",
        "--nnodes=2",
        f"--dist-init-addr={HOST}:{server_port()}",
    ]
    with ExitStack() as stack:
        other_cluster = stack.enter_context(LocalCluster(cards=1, settings=GATEWAY_SETTINGS))
        servers = []
        for rank, node in enumerate([testbed, EngineTestbed(other_cluster, tmp_path)]):
            server = SglangServer(node, fork_server, models / model, *flags, f"--node-rank={rank}")
            servers.append(stack.enter_context(server))
        leader = servers[0].wait_ready()
        for server in servers:
            server.wait_for_keys()
        assert StoredPrompt(testbed, leader).repeat() == TOKENS
        leader.check_log()
