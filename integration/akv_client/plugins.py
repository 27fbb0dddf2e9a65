"""Entry points that vLLM and SGLang call before they load a model, long before they create a connector.

They run in every engine that has akv-client installed, whether or not it uses akv. So they only observe, and
do nothing in a release that the connectors refuse.
"""

from __future__ import annotations

import importlib

from akv_client.compat.releases import is_accepted


def _observe(engine: str, plugin_module: str) -> None:
    if is_accepted(engine, importlib.import_module(engine.lower()).__version__):
        importlib.import_module(plugin_module).install()


def observe_vllm() -> None:
    """Record the files from which vLLM loads its weights."""
    _observe("vLLM", "akv_client.vllm.weights.vllm_plugin")


def observe_sglang() -> None:
    """Record the files from which SGLang loads its weights."""
    _observe("SGLang", "akv_client.sglang.sglang_plugin")
