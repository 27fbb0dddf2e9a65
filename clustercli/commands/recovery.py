"""Disaster recovery commands: backup, restore, recover."""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from akv.v1 import recovery_pb2 as pb
from akv.v1.recovery_pb2_grpc import RecoveryServiceStub
from clustercli.call import EXIT_FAILED, CallError, connect
from clustercli.output import to_document
from clustercli.session import Session, Yes, confirm, session_of
from controlplane.base.files import replace_durably
from controlplane.base.trusted_paths import require_trusted
from controlplane.base.units import time_text
from controlplane.cluster.recovery.archive import (
    ArchiveError,
    Manifest,
    read_chunks,
    read_manifest,
    verify_archive,
)

RECOVERY_SECONDS = 300.0
_IDLE_NAMESPACES = "Only namespaces with a client on a running gateway keep their blocks."


def register(app: typer.Typer) -> None:
    for command in (backup, restore, recover):
        app.command()(command)


def backup(
    context: typer.Context,
    file: Annotated[
        Path, typer.Argument(dir_okay=False, help="A new file, or an earlier backup. It gets mode 0600.")
    ],
) -> None:
    """Save etcd's data and the CA, including its unencrypted private key, to a file on this machine."""
    session = session_of(context)
    try:
        require_trusted(file, sudo_user=True)
        earlier = _earlier_backup(file)
        # Download to a temporary file, so that only a complete, verified backup replaces an earlier backup.
        with tempfile.TemporaryDirectory(prefix=f".{file.name}.", dir=file.parent) as directory:
            partial = Path(directory) / file.name
            _download(session, partial)
            manifest = verify_archive(partial)
            if earlier and earlier.cluster_uuid != manifest.cluster_uuid:
                raise CallError(
                    f"backup: {file} is a backup of another cluster ({earlier.cluster_name}, "
                    f"{earlier.cluster_uuid}); name another file, or delete this one",
                    EXIT_FAILED,
                )
            replace_durably(partial, file)
    except (OSError, ArchiveError) as error:
        raise CallError(f"backup: {file}: {error}", EXIT_FAILED) from None
    document = {"file": str(file), **manifest.model_dump(include={"cluster_uuid", "cluster_name", "created"})}
    session.show(document, lambda d: f"Cluster {d['cluster_name']} is saved in {d['file']}; keep it secret")


def _earlier_backup(file: Path) -> Manifest | None:
    """Return the manifest of the backup in `file`, or None if the name is free, or raise CallError."""
    if not file.parent.is_dir():
        raise CallError(f"backup: the folder {file.parent} does not exist; create it first", EXIT_FAILED)
    if not os.path.lexists(file):
        return None
    if file.is_file() and not file.is_symlink():
        if file.stat().st_size == 0:  # Scripts reserve a name with mktemp.
            return None
        with suppress(ArchiveError):
            return read_manifest(file)
    problem = "is a link" if file.is_symlink() else "exists, and is not an earlier backup"
    raise CallError(f"backup: {file} {problem}; name another file, or delete this one", EXIT_FAILED)


def _download(session: Session, path: Path) -> None:
    seconds = session.timeout or RECOVERY_SECONDS
    path.touch(mode=0o600)
    with path.open("wb") as out, connect(session.target, seconds, "backup") as channel:
        for response in RecoveryServiceStub(channel).BackupCluster(
            pb.BackupClusterRequest(), timeout=seconds
        ):
            out.write(response.chunk)


def restore(
    context: typer.Context,
    file: Annotated[Path, typer.Argument(help="File from clustercli backup.")],
    yes: Yes = False,
) -> None:
    """Replace the whole cluster's data with a backup. Run it on one host, and the other hosts rejoin."""
    session = session_of(context)
    try:
        require_trusted(file, sudo_user=True)
        manifest = verify_archive(file)
    except (OSError, ArchiveError) as error:
        raise CallError(f"restore: {file}: {error}", EXIT_FAILED) from None
    if not yes:
        confirm(
            f"This returns cluster {manifest.cluster_name} ({', '.join(sorted(manifest.hosts))}) to its "
            f"state of {time_text(manifest.created)}.\n"
            f"All later changes are lost, including certificate revocations.\n{_IDLE_NAMESPACES}",
            "the cluster's name",
            manifest.cluster_name,
        )
    typer.echo("Restoring the snapshot and restarting etcd", err=True)
    seconds = session.timeout or RECOVERY_SECONDS
    requests = (pb.RestoreClusterRequest(chunk=chunk) for chunk in read_chunks(file))
    with connect(session.target, seconds, "restore") as channel:
        response = RecoveryServiceStub(channel).RestoreCluster(requests, timeout=seconds)
    session.show(to_document(response.result), _summary)


def recover(context: typer.Context, yes: Yes = False) -> None:
    """Rebuild the quorum from the target host's data, after most hosts were permanently lost."""
    session = session_of(context)
    if not yes:
        typer.echo("Checking that the quorum is lost", err=True)
        plan = session.call("recover", pb.RecoverClusterRequest(dry_run=True), RECOVERY_SECONDS).result
        confirm(
            f"{plan.host} reaches no quorum of cluster {plan.cluster_name}. "
            f"Not responding: {', '.join(plan.missing_hosts) or 'none'}.\n"
            f"This makes {plan.host} the only voter. Changes that have not reached it are lost,\n"
            f"even if the other hosts are only cut off from it and still have a quorum.\n{_IDLE_NAMESPACES}",
            "the cluster's name",
            plan.cluster_name,
        )
    typer.echo("Rebuilding the quorum", err=True)
    response = session.call("recover", pb.RecoverClusterRequest(), RECOVERY_SECONDS)
    session.show(to_document(response.result), _summary)


def _summary(document: dict[str, Any]) -> str:
    text = f"Cluster {document['cluster_name']} has a quorum on {document['host']}. Other hosts will rejoin."
    if document["missing_hosts"]:
        text += (
            f"\nMissing: {', '.join(document['missing_hosts'])}. Run add_node on hosts that were "
            "reinstalled, and remove_node for hosts that are permanently lost."
        )
    return text
