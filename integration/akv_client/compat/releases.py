"""The engine releases that the connectors support, judged by their versions.

Other releases are refused, because the connectors rely on their engines' internals, where a change can
produce wrong blocks without any error. A version does not determine the code of a nightly or a vendor's
build, so the connectors also check the code, with `builds.py`.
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
UNNUMBERED_PATTERN = r"(dev|0\.1\.dev|0\.0\.).*"
"""Regular expression for the versions of builds that were made without Git tags, and name no release."""


def _without_label(version: str) -> str:
    """Drop a build label such as "+cpu"."""
    return version.partition("+")[0]


def release_numbers(version: str) -> tuple[int, ...]:
    """Return the first three numbers of a version."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def tested_pattern(engine: str) -> str:
    """Return a regular expression for the tested releases of an engine, with any suffix such as "rc1"."""
    suffix = r"(\D.*)?"
    oldest, _, newest = TESTED_RELEASES[engine].partition(" to ")
    if not newest:
        return re.escape(oldest) + suffix
    major, first, _ = oldest.split(".")
    _, last, _ = newest.split(".")
    minors = "|".join(str(minor) for minor in range(int(first), int(last) + 1))
    return rf"{major}\.({minors})\.\d+{suffix}"


def newest_release(engine: str) -> str:
    """Return a version of the newest tested release, such as "0.36.0"."""
    return TESTED_RELEASES[engine].split()[-1].replace("x", "0")


def is_in_range(engine: str, version: str) -> bool:
    """Return True if the version names a tested release, or a build of a tested release."""
    return re.fullmatch(tested_pattern(engine), version) is not None


def is_final(version: str) -> bool:
    """Return True if a build has all changes of the release that it names, unlike an "rc" or a ".dev"."""
    return re.fullmatch(r"[\d.]+(post\d+)?", _without_label(version)) is not None


def _name(engine: str, version: str) -> str:
    return f"{engine.lower()}=={_without_label(version)}"


def is_accepted(engine: str, version: str, environment: Mapping[str, str] = os.environ) -> bool:
    """Return True if `check_release` would pass in a process with these variables."""
    override = _without_label(environment.get(OVERRIDE_VARIABLE, ""))
    if version == "dev":
        # vLLM reports "dev" if its version file is missing. The launcher reads another version from the
        # package's metadata, and the variable can name only one of the two.
        return override.startswith(_name(engine, ""))
    return is_in_range(engine, version) or override == _name(engine, version)


def check_release(engine: str, version: str) -> None:
    """Refuse an untested release, unless `$AKV_UNTESTED_RELEASE` specifies it, as in `vllm==0.37.0`.

    Args:
        engine: A key of `TESTED_RELEASES`.
        version: The installed version. A build label such as "+cpu" is ignored.

    Raises:
        ImportError: The release is untested, and the variable does not specify it.
    """
    if not is_accepted(engine, version):
        raise ImportError(
            f"akv supports {engine} {TESTED_RELEASES[engine]}, but {engine} {version} is installed; "
            f"{_suggest_fix(engine, version)}"
        )
    if not is_in_range(engine, version):
        logger.warning("akv: %s %s is untested, so its output may be wrong", engine, version)


def _suggest_fix(engine: str, version: str) -> str:
    override = f"set {OVERRIDE_VARIABLE}={_name(engine, version)} to try it at the risk of wrong output"
    if re.fullmatch(UNNUMBERED_PATTERN, version):
        return f"this version names no release, so {override}"
    if release_numbers(version) > release_numbers(newest_release(engine)):
        return f"change the release, use a newer akv client, or {override}"
    return f"upgrade {engine}, because older releases lack interfaces that akv needs"
