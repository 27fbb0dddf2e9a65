"""Real torch tensors as values. The checks run in the engine's environment, which has torch."""

import subprocess

from bench.vllm.server import ENGINE_PYTHON
from tests.support.engine_testbed import EngineTestbed

CHECKS = """
import sys, unittest
import akv_client
from akv_client import Status

assert "torch" not in sys.modules
import torch

client = akv_client.connect(sys.argv[1], namespace="torch", strict=True, timeout=60)

for dtype in (torch.bfloat16, torch.float16, torch.float8_e4m3fn, torch.float32):
    source = torch.randn(4, 2, 16, 64).to(dtype)  # layer, K or V, token, channel
    target = torch.zeros_like(source)
    assert client.put([str(dtype)], [source]) == [Status.OK]
    assert client.get([str(dtype)], [list(target)[::-1]]) == [(Status.OK, source.nbytes)]
    assert torch.equal(target.float().flip(0), source.float())

# Rows of an allocated region, and of torch's own shared memory, are transferred without a copy.
source = torch.frombuffer(client.allocate(4096).view, dtype=torch.bfloat16).view(2, -1).normal_()
target = torch.zeros_like(source).share_memory_()
client.register(target)
assert client.put(["a", "b"], source) == [Status.OK] * 2
assert client.get(["a", "b"], target) == [(Status.OK, 2048)] * 2
assert torch.equal(source, target)
assert client.counters["direct_values"] == 4

for unsupported in (source.T, torch.empty(4, device="meta")):
    unittest.TestCase().assertRaises(ValueError, client.put, ["key"], [unsupported])
"""


def test_cpu_tensors(testbed: EngineTestbed) -> None:
    subprocess.run([ENGINE_PYTHON, "-c", CHECKS, testbed.cluster.gateway.socket], check=True, timeout=300)
