"""The engine releases that the connectors are tested with.

Other releases are refused, because the connectors rely on their engines' internals, where a change can
produce wrong blocks without any error.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Mapping

logger = logging.getLogger(__name__)

# An "x" stands for any number. All patch releases of vLLM are accepted, because they only fix bugs. SGLang's
# version is exact, because its patch releases add features.
TESTED_RELEASES = {"vLLM": "0.26.x to 0.36.x", "SGLang": "1.0.1"}
OVERRIDE_VARIABLE = "AKV_UNTESTED_RELEASE"


def _release(version: str) -> str:
    """Drop a build label such as "+cpu"."""
    return version.partition("+")[0]


def tested_pattern(engine: str) -> str:
    """Return a regular expression for the tested releases of a key of `TESTED_RELEASES`."""
    oldest, _, newest = TESTED_RELEASES[engine].partition(" to ")
    if not newest:
        return re.escape(oldest)
    major, first, _ = oldest.split(".")
    _, last, _ = newest.split(".")
    minors = "|".join(str(minor) for minor in range(int(first), int(last) + 1))
    return rf"{major}\.({minors})\.\d+"


def newest_release(engine: str) -> str:
    """Return a version of the newest tested release, such as "0.36.0"."""
    return TESTED_RELEASES[engine].split()[-1].replace("x", "0")


def _is_tested(engine: str, version: str) -> bool:
    return re.fullmatch(tested_pattern(engine), _release(version)) is not None


def _name(engine: str, version: str) -> str:
    return f"{engine.lower()}=={_release(version)}"


def is_accepted(engine: str, version: str, environment: Mapping[str, str] = os.environ) -> bool:
    """Return True if `check_release` would pass in a process with these variables."""
    return _is_tested(engine, version) or environment.get(OVERRIDE_VARIABLE) == _name(engine, version)


def may_clear_namespace(engine: str, version: str) -> bool:
    """Return True if this release of an engine may clear the namespace, and otherwise log a warning.

    An untested release might call the connector's clear without an operator's request. This restriction
    applies even if `AKV_UNTESTED_RELEASE` is set.
    """
    if _is_tested(engine, version):
        return True
    logger.warning(
        "akv: the untested %s %s may not clear the namespace; use `akv namespace clear`", engine, version
    )
    return False


def check_release(engine: str, version: str) -> None:
    """Refuse an untested release, unless `$AKV_UNTESTED_RELEASE` specifies it, as in `vllm==0.37.0`.

    Args:
        engine: A key of `TESTED_RELEASES`.
        version: The installed version. A build label such as "+cpu" is ignored.

    Raises:
        ImportError: The release is untested, and the variable does not specify it.
    """
    if _is_tested(engine, version):
        return
    if not is_accepted(engine, version):
        name = _name(engine, version)
        raise ImportError(
            f"akv supports {engine} {TESTED_RELEASES[engine]}, but {engine} {version} is installed; "
            f"change the release, or set {OVERRIDE_VARIABLE}={name} to run it at the risk of wrong output"
        )
    logger.warning("akv: %s %s is untested, so its output may be wrong", engine, version)
