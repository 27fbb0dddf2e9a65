"""Entry points that vLLM and SGLang call before they load a model, long before they create a connector.

The plugins run in every engine that has akv-client installed, even if the engine does not use akv. They
therefore only record information, and do nothing in an engine release that the connectors refuse.
"""

from __future__ import annotations

import importlib
from contextlib import suppress

from akv_client.compat.releases import is_accepted
from akv_client.identity import code  # noqa: F401 - records the time from which an edit may be missed


def _observe(engine: str, plugin_module: str) -> None:
    if is_accepted(engine, importlib.import_module(engine.lower()).__version__):
        # A build that lacks an interface must still run without akv. The connector refuses such a build.
        with suppress(ImportError, AttributeError):
            importlib.import_module(plugin_module).install()


def observe_vllm() -> None:
    """Record the files from which vLLM loads its weights."""
    _observe("vLLM", "akv_client.vllm.weights.plugin")


def observe_sglang() -> None:
    """Record the files from which SGLang loads its weights."""
    _observe("SGLang", "akv_client.sglang.plugin")
