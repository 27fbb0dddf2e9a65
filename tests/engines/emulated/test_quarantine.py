"""Host memory that a dead gateway's hung drive never releases."""

from pathlib import Path

import pytest
from akv_client._protocol import wire

from bench.vllm.emulated.layouts import DENSE
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.gateway_proxy import GatewayProxy

BLOCKS = 8
BUSY_WARNING = "Skipping a buffer that an earlier request still holds"


@pytest.mark.parametrize("opcode", [wire.GET, wire.PUT], ids=["load", "store"])
@pytest.mark.usefixtures("small_chunks")
def test_engine_goes_on_with_its_other_memory(
    testbed: EmulatedTestbed, short_path: Path, opcode: int
) -> None:
    prompt, other = (testbed.tokens(BLOCKS * DENSE.block_size + 1) for _ in range(2))
    with GatewayProxy(short_path / "proxy.sock", testbed.cluster.gateway.socket) as proxy, proxy.open_fence():
        engine = testbed.engine(
            DENSE, blocks=4 * BLOCKS, flags={"max_model_len": 512}, options={"socket": str(proxy.path)}
        )
        engine.complete(prompt)
        testbed.evict(engine)
        proxy.lose_session_at(opcode)
        assert engine.complete(prompt if opcode == wire.GET else other).cached_tokens == 0
        engine.wait_idle()
        assert not proxy.rewrites

        def stores() -> bool:
            before = testbed.counter("puts")
            engine.complete(testbed.tokens(len(prompt)))
            engine.wait_idle()
            return testbed.counter("puts") > before

        def restores() -> bool:
            testbed.evict(engine)
            return engine.complete(prompt).computed_tokens == 1

        testbed.cluster.wait_until(stores, "a store in a new session")
        for _ in range(8):  # Enough to use every buffer.
            stores()
        testbed.cluster.wait_until(restores, "a restore after a reset")
        engine.sleep_and_wake()
        assert restores()
        assert BUSY_WARNING not in testbed.read_log(engine)
        testbed.assert_clean(engine)
        engine.shutdown()
