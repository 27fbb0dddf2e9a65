"""The file that `clustercli backup` writes: a ZIP archive of a manifest, an etcd snapshot and the CA.

All functions block on file I/O, for as long as it takes to read or write a whole etcd database.
"""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, Field

MANIFEST_FILE = "manifest.json"
SNAPSHOT_FILE = "etcd.snapshot"
CHUNK_BYTES = 1 << 20
# The largest etcd quota is 8 GiB.
MAX_ARCHIVE_BYTES = 9 << 30
_MAX_SMALL_FILE_BYTES = 1 << 20


class ArchiveError(Exception):
    """The file is not an intact backup."""


class Manifest(BaseModel):
    """Describes a backup."""

    version: Literal[1] = 1
    cluster_uuid: str
    cluster_name: str
    created: float = Field(description="Unix seconds.")
    security: str = Field(description="AWC_SECURITY of the cluster.")
    hosts: dict[str, str] = Field(description="ADDRESS:PORT of the cluster API, by enabled host.")


def write_archive(path: Path, manifest: Manifest, snapshot: Path, small_files: Mapping[str, bytes]) -> None:
    """Create an archive.

    Args:
        path: The new file.
        manifest: The description of the backup.
        snapshot: The etcd snapshot to include.
        small_files: Further contents by name, each of at most 1 MiB.

    Raises:
        OSError: `path` exists or cannot be written, or the snapshot cannot be read.
    """
    with zipfile.ZipFile(path, "x", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(MANIFEST_FILE, manifest.model_dump_json(indent=1))
        archive.write(snapshot, SNAPSHOT_FILE)
        for name, content in small_files.items():
            archive.writestr(name, content)


def verify_archive(path: Path) -> Manifest:
    """Verify every file's checksum and return the manifest.

    Raises:
        ArchiveError: The archive is damaged, is too large or has no valid manifest.
        OSError: The archive cannot be read.
    """
    with _open(path) as archive:
        if sum(entry.file_size for entry in archive.infolist()) > MAX_ARCHIVE_BYTES:
            raise zipfile.BadZipFile("larger than any etcd database")
        if (damaged := archive.testzip()) is not None:
            raise zipfile.BadZipFile(f"checksum mismatch in {damaged}")
    return read_manifest(path)


def read_manifest(path: Path) -> Manifest:
    """Return the manifest without verifying the other files. See `verify_archive` for errors."""
    with _open(path):
        return Manifest.model_validate_json(read_small_file(path, MANIFEST_FILE))


def read_small_file(path: Path, name: str) -> bytes:
    """Return the first MiB of one file of the archive.

    Raises:
        ArchiveError: The archive is damaged or does not contain the file.
        OSError: The archive cannot be read.
    """
    with _open(path) as archive, archive.open(name) as file:
        return file.read(_MAX_SMALL_FILE_BYTES)


def extract_snapshot(path: Path, directory: Path) -> Path:
    """Extract the etcd snapshot into `directory`, and return its path.

    Raises:
        ArchiveError: The archive is damaged or does not contain a snapshot.
        OSError: The archive cannot be read, or the snapshot cannot be written.
    """
    with _open(path) as archive:
        return Path(archive.extract(SNAPSHOT_FILE, directory))


def read_chunks(path: Path) -> Iterator[bytes]:
    """Yield a file's content in pieces of at most `CHUNK_BYTES`."""
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            yield chunk


@contextmanager
def _open(path: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with zipfile.ZipFile(path) as archive:
            yield archive
    except (zipfile.BadZipFile, zlib.error, EOFError, KeyError, RuntimeError, ValueError) as error:
        raise ArchiveError(
            f"not an intact file from clustercli backup ({error}): use another copy"
        ) from error
