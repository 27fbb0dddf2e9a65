"""Save and restore snapshots with etcd's own tools. Functions raise RequestError if a tool fails."""

from __future__ import annotations

import json
import os
from pathlib import Path

from controlplane.base.bounded_command import CommandError, run_bounded
from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.binary import EtcdBinaryError, find_tool
from controlplane.cluster.etcd.runner import NO_PROXY
from controlplane.cluster.settings import MTLS, ClusterSettings
from controlplane.security.credentials import CredentialFiles

TOOL_SECONDS = 240.0
MAX_OUTPUT_BYTES = 1 << 20


async def save_snapshot(settings: ClusterSettings, client_url: str, path: Path) -> None:
    """Save a snapshot of the voter at `client_url`."""
    flags = [f"--endpoints={client_url}"]
    if settings.security == MTLS:
        files = CredentialFiles.in_directory(settings.pki_dir)
        flags += [f"--cacert={files.ca}", f"--cert={files.certificate}", f"--key={files.key}"]
    await _run(settings, "etcdctl", "save", path, *flags)


async def restore_snapshot(
    settings: ClusterSettings, snapshot: Path, data_dir: Path, min_revision: int, *, has_hash: bool
) -> int:
    """Create the data directory of a new etcd cluster whose only member is this host.

    Args:
        settings: This host's settings.
        snapshot: A saved snapshot, or the database file of a stopped member.
        data_dir: The directory to create, which must not exist.
        min_revision: Lower bound of the first revision. Older history counts as compacted, which makes
            watchers read everything again.
        has_hash: False for a database file, to which etcd appends no SHA-256.

    Returns:
        The first revision.
    """
    saved = int(
        json.loads(await _run(settings, "etcdutl", "status", snapshot, "--write-out=json"))["revision"]
    )
    revision = max(min_revision, saved + 1)
    flags = [
        f"--data-dir={data_dir}",
        f"--name={settings.host}",
        f"--initial-cluster={settings.host}={settings.peer_url}",
        f"--initial-advertise-peer-urls={settings.peer_url}",
        f"--initial-cluster-token=epoch-{revision}",
        f"--bump-revision={revision - saved}",
        "--mark-compacted",
        f"--skip-hash-check={not has_hash}",
    ]
    await _run(settings, "etcdutl", "restore", snapshot, *flags)
    return revision


async def _run(settings: ClusterSettings, tool: str, action: str, path: Path, *flags: str) -> bytes:
    try:
        command = [find_tool(tool, settings.etcd_binary), "snapshot", action, str(path), *flags]
        result = await run_bounded(command, TOOL_SECONDS, MAX_OUTPUT_BYTES, os.environ | NO_PROXY)
    except (EtcdBinaryError, CommandError) as error:
        raise RequestError(str(error)) from error
    if result.code != 0:
        lines = result.errors.decode(errors="replace").splitlines()
        reason = next((line for line in lines if line.startswith(("Error:", "panic:"))), "".join(lines[-1:]))
        raise RequestError(f"{tool} snapshot {action} exited with code {result.code}: {reason}")
    return result.output
