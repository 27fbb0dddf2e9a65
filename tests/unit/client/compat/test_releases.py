"""The connectors refuse untested releases of their engines."""

import importlib
import re
import sys
from types import SimpleNamespace

import pytest
from akv_client.compat.releases import (
    OVERRIDE_VARIABLE,
    TESTED_RELEASES,
    check_release,
    is_accepted,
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


@pytest.mark.parametrize("suffix", ["", "+cpu", "rc1", "rc2.dev5+g1a2b", ".dev5", ".post1", ".1", "-vendor"])
def test_any_build_of_a_tested_release_is_accepted(engine: str, suffix: str) -> None:
    version = newest_release(engine) + suffix
    check_release(engine, version)


@pytest.mark.parametrize("version", ["0.1.dev15830+g1a2b", "0.0.0.dev0", "dev", "1.0.10", "9.1.0rc1"])
def test_suggested_override_is_accepted(engine: str, version: str) -> None:
    with pytest.raises(ImportError) as refusal:
        check_release(engine, version)
    [suggested] = re.findall(rf"{OVERRIDE_VARIABLE}=(\S+)", str(refusal.value))
    for override in (suggested, f"{engine.lower()}=={version}"):
        assert is_accepted(engine, version, {OVERRIDE_VARIABLE: override})
        assert is_accepted(engine, "dev", {OVERRIDE_VARIABLE: override})


@pytest.mark.parametrize("version", ["0.5.21", "0.25.1", "0.25.0rc1"])
def test_no_override_is_suggested_for_an_older_release(engine: str, version: str) -> None:
    with pytest.raises(ImportError) as refusal:
        check_release(engine, version)
    assert OVERRIDE_VARIABLE not in str(refusal.value)


@pytest.mark.parametrize(
    ("version", "is_tested"), [("0.25.1", False), ("0.26.0", True), ("0.27.1", True), ("0.260.0", False)]
)
def test_range_starts_at_its_oldest_release(engine: str, version: str, is_tested: bool) -> None:
    assert is_accepted(engine, version, {}) == (is_tested and engine == "vLLM")


def test_override_admits_one_release(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(OVERRIDE_VARIABLE, f"{engine.lower()}==9.1.0")
    check_release(engine, "9.1.0+cpu")
    with pytest.raises(ImportError):
        check_release(engine, "9.2.0")
