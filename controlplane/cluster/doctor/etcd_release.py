"""Check that this host's etcd has the fix for CVE-2026-73500."""

from __future__ import annotations

import sys
from pathlib import Path

from controlplane.cluster.etcd.binary import EtcdBinaryError, find_etcd, missing_fix
from controlplane.cluster.settings import DOCKER, ClusterSettings
from controlplane.health.findings import Finding, ok, skipped, warning

_NAME = "etcd-release"
_RESTART = "restart awide-cluster, on one host at a time"


def check_etcd_release(settings: ClusterSettings, running: str | None) -> Finding:
    """Check the version of the running etcd or, if none responds, of the installed binary. Blocking.

    Args:
        settings: The settings that select the binary or the image.
        running: The version that the local member reports, if it responds.
    """
    installed = _installed_version(settings)
    version = running or installed
    if version is None:
        return skipped(_NAME, "etcd is not running, and its version is unknown")
    wanted = missing_fix(version)
    if wanted is None:
        return ok(_NAME, f"etcd {version} has the fix for CVE-2026-73500")
    text = f"silent connections without a certificate can exhaust etcd {version} (CVE-2026-73500)"
    if installed is not None and missing_fix(installed) is None:
        return warning(_NAME, text, f"etcd {installed} is installed: {_RESTART}")
    return warning(_NAME, text, f"{_replacement(settings, wanted)}; then {_RESTART}")


def _installed_version(settings: ClusterSettings) -> str | None:
    if settings.etcd_runner == DOCKER:
        return None
    try:
        return find_etcd(settings.etcd_binary).version_text
    except EtcdBinaryError:
        return None  # The `etcd-binary` check reports this error.


def _replacement(settings: ClusterSettings, wanted: str) -> str:
    if settings.etcd_runner == DOCKER:
        return f"pull an image of etcd {wanted} or newer, and set AWC_ETCD_IMAGE to it"
    if settings.etcd_binary is not None:
        return f"set AWC_ETCD_BINARY to etcd {wanted} or newer"
    return (
        f"get etcd {wanted} with `deploy/install-etcd.sh {Path(sys.executable).parent}`, which needs a "
        "network, AKV_ETCD_MIRROR or that etcd on PATH, or build akv's image again with a network"
    )
