"""Real servers share pages only if they run the same code. tests/unit has the other kinds of edits."""

import os
from pathlib import Path

import pytest

from bench.vllm.server import Completion
from tests.support.engine_prompts import TOKENS
from tests.support.engine_testbed import EngineTestbed, assert_same_output
from tests.support.fork_server import run_fork_server
from tests.support.overlay import edit, link_package
from tests.support.paths import REPO_ROOT
from tests.support.sglang_server import CACHE_FLAGS, SglangServer

EXTERNAL_MODEL = """
from sglang.srt.models import llama

import scaling_helper

class LlamaForCausalLM(llama.LlamaForCausalLM):
    def __init__(self, config, quant_config=None, prefix=""):
        super().__init__(config, quant_config, prefix)
        mlp = self.model.layers[0].mlp
        mlp.register_forward_hook(lambda _layer, _inputs, output: output * scaling_helper.SCALE)

EntryClass = LlamaForCausalLM
"""


def test_copy_of_the_code_hits_until_it_is_edited(
    testbed: EngineTestbed, models: Path, tmp_path: Path
) -> None:
    prompt = testbed.tokens(TOKENS + 5)

    def run() -> Completion:
        """Start a server, and require that its reply equals its own reply without a cache."""
        with (
            run_fork_server(
                PYTHONPATH=os.pathsep.join(map(str, (tmp_path, REPO_ROOT))),
                SGLANG_EXTERNAL_MODEL_PACKAGE="external",
            ) as fork_server,
            SglangServer(testbed, fork_server, models / "llama", *CACHE_FLAGS) as server,
        ):
            server.wait_ready().wait_for_keys()
            completion = server.complete(prompt)
            assert_same_output(
                completion, server.complete(prompt, cache_salt=testbed.random.randbytes(8).hex())
            )
            server.drop_local_cache()
            assert "shares no blocks" not in server.read_log()
        return completion

    (tmp_path / "external").mkdir()
    (tmp_path / "external/__init__.py").touch()
    (tmp_path / "external/llama.py").write_text(EXTERNAL_MODEL)
    (tmp_path / "scaling_helper.py").write_text("SCALE = 1")
    earlier = run()
    link_package("sglang", tmp_path)
    assert run().cached_tokens == TOKENS

    edits = [("scaling_helper.py", "1", "0.5"), ("sglang/srt/models/llama.py", "self.head_dim**-0.5", "0.5")]
    for file, old, new in edits:
        edit(tmp_path / file, old, new)
        completion = run()
        assert completion.cached_tokens == 0
        assert completion.logprobs != pytest.approx(earlier.logprobs, abs=1e-3)
        earlier = completion
