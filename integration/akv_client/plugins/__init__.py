"""Entry points that vLLM and SGLang call before they load a model, long before they create a connector.

They run in every engine that has akv-client installed, whether or not it uses akv. So they only observe, and
do nothing in a release that the connectors refuse.
"""

from __future__ import annotations

import importlib

from akv_client.compat.releases import is_accepted


def _observe(engine: str) -> None:
    module = engine.lower()
    if is_accepted(engine, importlib.import_module(module).__version__):
        importlib.import_module(f"{__name__}.{module}").install()


def observe_vllm() -> None:
    """Record the files from which vLLM loads its weights."""
    _observe("vLLM")


def observe_sglang() -> None:
    """Record the files from which SGLang loads its weights."""
    _observe("SGLang")
