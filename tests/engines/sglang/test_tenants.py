"""Tenants of a real SGLang server."""

import json
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from tests.support.engine_tenants import CARD_BYTES, TENANTS, assert_no_secret, check_tenants
from tests.support.engine_testbed import GATEWAY_SETTINGS, EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import CACHE_FLAGS, SglangServer


@pytest.mark.parametrize(("mode", "ranks"), [("cache", 2), ("buffer_only", 1)])
def test_tenants_have_their_own_share_figures_and_clears(
    fork_server: ForkServer, models: Path, tmp_path: Path, mode: str, ranks: int
) -> None:
    (tmp_path / "tenants").write_text(TENANTS)
    *flags, backend = CACHE_FLAGS
    flags.append(json.dumps(json.loads(backend) | {"tenants": str(tmp_path / "tenants")}))
    flags += [f"--hicache-host-memory-mode={mode}", f"--tp-size={ranks}"]
    with LocalCluster(cards=[CARD_BYTES], settings=GATEWAY_SETTINGS) as cluster:
        testbed = EngineTestbed(cluster, tmp_path)
        with SglangServer(testbed, fork_server, models / "llama", *flags) as server:
            server.wait_ready().wait_for_keys(ranks)
            check_tenants(testbed, server, lambda: server.metric("prompt_tokens_total"))
            assert_no_secret(cluster, server.read_log(), server.scrape())
            server.check_log()
