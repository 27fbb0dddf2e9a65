"""The connectors refuse untested releases of their engines."""

import importlib
import sys
from types import SimpleNamespace

import pytest
from akv_client.compat.releases import (
    OVERRIDE_VARIABLE,
    TESTED_RELEASES,
    check_release,
    is_accepted,
    may_clear_namespace,
    newest_release,
)

pytestmark = pytest.mark.parametrize("engine", TESTED_RELEASES)


def test_untested_release_is_named_before_the_engine_is_used(
    engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, engine.lower(), SimpleNamespace(__version__="9.1.0"))
    class_name = {"vLLM": "OffloadingConnector", "SGLang": "AkvStorage"}[engine]
    with pytest.raises(ImportError, match=f"{engine} 9.1.0 is installed"):
        getattr(importlib.import_module(f"akv_client.{engine.lower()}"), class_name)


def test_build_label_is_accepted_but_a_development_build_is_not(engine: str) -> None:
    release = newest_release(engine)
    check_release(engine, f"{release}+cpu")
    assert may_clear_namespace(engine, release)
    with pytest.raises(ImportError):
        check_release(engine, f"{release}.dev5")


@pytest.mark.parametrize(
    ("version", "is_tested"), [("0.25.1", False), ("0.26.0", True), ("0.27.1", True), ("0.260.0", False)]
)
def test_range_starts_at_its_oldest_release(engine: str, version: str, is_tested: bool) -> None:
    assert is_accepted(engine, version, {}) == (is_tested and engine == "vLLM")


def test_override_admits_one_release_which_cannot_clear(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(OVERRIDE_VARIABLE, f"{engine.lower()}==9.1.0")
    check_release(engine, "9.1.0+cpu")
    assert not may_clear_namespace(engine, "9.1.0")
    with pytest.raises(ImportError):
        check_release(engine, "9.2.0")
