"""Real servers share blocks only if they run the same code. tests/unit has the other kinds of edits."""

import json
import os
import shutil
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from bench.vllm.server import Completion
from tests.support.engine_testbed import assert_no_exception, assert_same_output
from tests.support.overlay import add_plugin, edit, link_package
from tests.support.paths import REPO_ROOT
from tests.support.vllm_testbed import CHUNK, VllmTestbed

PLUGIN = """
def install():
    import scaling_helper
    from vllm.model_executor.layers.attention import Attention

    forward = Attention.forward
    Attention.forward = lambda *arguments, **options: forward(*arguments, **options) * scaling_helper.SCALE
"""
REMOTE_CONFIG = """
from transformers import LlamaConfig

class RemoteConfig(LlamaConfig):
    model_type = "remote"
"""
REMOTE_MODEL = """
from transformers import LlamaModel

from .configuration import RemoteConfig
from .sibling import scale

class RemoteModel(LlamaModel):
    config_class = RemoteConfig

    def __init__(self, config):
        super().__init__(config)
        self.layers[0].mlp.register_forward_hook(lambda _layer, _inputs, output: scale(output))
"""
REMOTE_SIBLING = """
import scaling_helper

def scale(output):
    return output * scaling_helper.SCALE
"""


class Restarts:
    """Sends one prompt to a series of servers, which import first from the directory `overlay`."""

    def __init__(self, testbed: VllmTestbed, overlay: Path) -> None:
        self.overlay = overlay
        self._testbed = testbed
        self._prompt = testbed.tokens(2 * CHUNK + 5)

    def run(self, model: str = "llama", **flags: Any) -> Completion:
        """Start a server, and require that its reply equals its own reply without a cache."""
        environment = {
            "PYTHONPATH": os.pathsep.join(map(str, (self.overlay, REPO_ROOT))),
            "HF_MODULES_CACHE": self.overlay / "modules",
        }
        with self._testbed.connector_server(
            f"code-{uuid4().hex[:8]}",
            model,
            {"hash_timeout": 600},
            environment=environment,
            forked=False,
            **flags,
        ) as server:
            completion = server.wait_ready().complete(self._prompt)
            assert_same_output(completion, server.complete(self._prompt, cache_salt=uuid4().hex))
            server.drop_local_cache()
            assert_no_exception(server.read_log())
            assert "shares no blocks" not in server.read_log()
        return completion

    def expect_miss(self, earlier: Completion, model: str = "llama", **flags: Any) -> Completion:
        """Require that an edit has changed the reply, and that nothing is restored."""
        completion = self.run(model, **flags)
        assert completion.cached_tokens == 0
        assert completion.logprobs != pytest.approx(earlier.logprobs, abs=1e-3)
        return completion


@pytest.fixture
def restarts(testbed: VllmTestbed, tmp_path: Path) -> Restarts:
    return Restarts(testbed, tmp_path)


def test_copy_of_the_engine_hits_until_it_is_edited(restarts: Restarts) -> None:
    original = restarts.run()
    link_package("vllm", restarts.overlay)
    assert restarts.run().cached_tokens == 2 * CHUNK
    attention = restarts.overlay / "vllm/model_executor/layers/attention/attention.py"
    edit(attention, "key = key.view(", "key = (2 * key).view(")
    restarts.expect_miss(original)


def test_edited_helper_of_a_plugin_misses(restarts: Restarts) -> None:
    add_plugin(restarts.overlay, "vllm.general_plugins", "scaling")
    (restarts.overlay / "scaling.py").write_text(PLUGIN)
    (restarts.overlay / "scaling_helper.py").write_text("SCALE = 1")
    original = restarts.run()
    edit(restarts.overlay / "scaling_helper.py", "1", "0.5")
    restarts.expect_miss(original)


def test_fallback_to_remote_code_covers_transformers_and_what_the_code_imports(
    restarts: Restarts, models: Path
) -> None:
    model = shutil.copytree(models / "llama", restarts.overlay / "remote-model")
    remote = {
        "architectures": ["RemoteForCausalLM"],
        "model_type": "remote",
        "auto_map": {"AutoConfig": "configuration.RemoteConfig", "AutoModel": "modeling.RemoteModel"},
    }
    (model / "config.json").write_text(json.dumps(json.loads((model / "config.json").read_text()) | remote))
    (model / "configuration.py").write_text(REMOTE_CONFIG)
    (model / "modeling.py").write_text(REMOTE_MODEL)
    (model / "sibling.py").write_text(REMOTE_SIBLING)
    (restarts.overlay / "scaling_helper.py").write_text("SCALE = 1")
    original = restarts.run(str(model), trust_remote_code=True)

    link_package("transformers", restarts.overlay)
    moved = str(model.rename(model.with_name("moved-model")))
    assert restarts.run(moved, trust_remote_code=True).cached_tokens == 2 * CHUNK
    edit(restarts.overlay / "scaling_helper.py", "1", "0.5")
    scaled = restarts.expect_miss(original, moved, trust_remote_code=True)
    edit(restarts.overlay / "transformers/models/llama/modeling_llama.py", "(-x2, x1)", "(x2, x1)")
    restarts.expect_miss(scaled, moved, trust_remote_code=True)
