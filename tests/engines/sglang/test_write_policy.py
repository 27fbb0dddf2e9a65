"""SGLang never runs akv with the policy write_back, under which slow cards make it run out of memory."""

import http.client
from pathlib import Path

import pytest

from akv.cli.local import LocalClusterError
from tests.support.engine_prompts import wait_until_caching
from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import CACHE_FLAGS, SglangServer

WRITE_BACK = "--hicache-write-policy=write_back"
REFUSAL = "akv does not support --hicache-write-policy write_back; use write_through"


def test_server_does_not_start(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> None:
    server = SglangServer(testbed, fork_server, models / "llama", *CACHE_FLAGS, WRITE_BACK)
    with pytest.raises(LocalClusterError), server:
        server.wait_ready()
    assert REFUSAL in server.read_log()


def test_attach_request_is_refused(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> None:
    *host_flags, _backend, _option, config = CACHE_FLAGS
    path = "/hicache/storage-backend"
    body = {"hicache_storage_backend": "dynamic", "hicache_storage_backend_extra_config_json": config}

    def assert_refused(policy: str | None) -> None:
        status, text = server.request("PUT", path, body | {"hicache_write_policy": policy})
        assert status == http.client.BAD_REQUEST
        assert REFUSAL in text

    with SglangServer(testbed, fork_server, models / "llama", *host_flags, WRITE_BACK) as server:
        server.wait_ready()
        assert_refused(None)  # The server's own policy applies.
        server.call("PUT", path, body | {"hicache_write_policy": "write_through"})
        assert_refused("write_back")  # This would update the policy of the attached backend.
        wait_until_caching(testbed, server)
        server.drop_local_cache()
        server.call("DELETE", path)
        assert_refused("write_back")
        server.call("PUT", path, body)
        wait_until_caching(testbed, server)
