"""The archive of `clustercli backup`."""

from __future__ import annotations

import base64
import tempfile
import zipfile
from pathlib import Path

from controlplane.cluster.recovery.archive import Manifest, write_archive
from controlplane.cluster.security.host_credentials import CA_KEY_FILE
from controlplane.security.credentials import CA_FILE
from tests.formats.recording import Format, Recording, without_prose
from tests.support.addresses import LoopbackNet
from tests.support.cluster_hosts import cli_json, cluster_hosts


def unpack(recording: Recording, directory: Path) -> Path:
    archive = directory / "backup"
    archive.write_bytes(base64.b64decode(recording["archive"]))
    return archive


def _sample() -> Recording:
    """Back up a real cluster of one host."""
    with (
        tempfile.TemporaryDirectory(prefix="akv-") as directory,
        cluster_hosts(Path(directory), LoopbackNet.pick(), 1) as (host,),
    ):
        archive = Path(directory, "backup")
        cli_json(host, "create_cluster", "--name", "kv-cache")
        cli_json(host, "backup", str(archive))
        return {"archive": base64.b64encode(archive.read_bytes()).decode()}


def _record(directory: Path) -> Recording:
    manifest = Manifest(cluster_uuid="", cluster_name="", created=0, security="", hosts={})
    (directory / "snapshot").touch()
    write_archive(directory / "backup", manifest, directory / "snapshot", {CA_FILE: b"", CA_KEY_FILE: b""})
    with zipfile.ZipFile(directory / "backup") as archive:
        return {
            "exact": {"entries": archive.namelist(), "manifest": without_prose(Manifest.model_json_schema())}
        }


_VERSION = str(Manifest.model_fields["version"].default)
FORMAT = Format(
    "backup", _VERSION, "Manifest.version in controlplane/cluster/recovery/archive.py", _record, _sample
)
