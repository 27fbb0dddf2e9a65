"""The files of a software card."""

from __future__ import annotations

import base64
import hashlib
import lzma
import struct
from collections.abc import Sequence
from pathlib import Path

from tests.formats.recording import Format, Recording, constant, declarations
from tests.support.addresses import LoopbackNet
from tests.support.softcard import Card
from tools.vectors.envelope import crc32c

HEADER = "softcard/store/file_format.hpp"
HEADERS = (HEADER, "dataplane/core/eviction/lineage.hpp", "softcard/common/max_age.hpp")
MAX_VALUE = 1 << 17
# The number of drives, and the options with which the files are written.
LAYOUTS = {"buffered": (1, ()), "striped": (2, ("--direct",))}


def start_card(files: Sequence[Path], *options: str) -> Card:
    drives = (argument for file in files for argument in ("--file", str(file)))
    extra = [*drives, "--max-value", str(MAX_VALUE), *options]
    return Card(files[0].parent / "state", LoopbackNet.pick().host(1), capacity="4M", extra=extra)


def contents(card: Card) -> dict[str, str]:
    """Return a digest of each value, by key."""
    with card.host() as host:
        queue = host.queue()
        values = {key.decode(): queue.retrieve(key, MAX_VALUE).data for key in sorted(queue.list_keys())}
    return {key: hashlib.sha256(value).hexdigest()[:16] for key, value in values.items()}


def unpack(files: Sequence[str], directory: Path) -> list[Path]:
    """Write the recorded files of one card, and return their paths."""
    paths = [directory / f"{position}.card" for position in range(len(files))]
    for path, packed in zip(paths, files, strict=True):
        path.touch(0o600)
        path.write_bytes(lzma.decompress(base64.b64decode(packed)))
    return paths


def set_version(file: Path, version: int) -> None:
    """Change the format version in a drive's label."""
    with file.open("r+b") as drive:
        label = bytearray(drive.read(256))
        struct.pack_into("<I", label, 8, version)
        struct.pack_into("<I", label, 68, 0)
        struct.pack_into("<I", label, 68, crc32c(bytes(label)))
        drive.seek(0)
        drive.write(label)


def _record_layout(directory: Path, drives: int, options: Sequence[str]) -> Recording:
    """Fill more than one segment with values of all sizes, and overwrite and delete some."""
    directory.mkdir()
    files = [directory / f"{position}.card" for position in range(drives)]
    with start_card(files, *options) as card:
        with card.host() as host:
            queue = host.queue()
            for number, size in enumerate((1, 100, 4096, 70_000, MAX_VALUE, MAX_VALUE, 100_000, 5000)):
                assert not queue.store(b"key%d" % number, (b"value %d " % number * size)[:size]).status
            assert not queue.store(b"key1", b"overwritten").status
            assert not queue.delete(b"key2")
        values = contents(card)
    packed = [base64.b64encode(lzma.compress(file.read_bytes())).decode() for file in files]
    return {"values": values, "files": packed}


def _record(directory: Path) -> Recording:
    cards = {name: _record_layout(directory / name, *layout) for name, layout in LAYOUTS.items()}
    return {
        "exact": [line for header in HEADERS for line in declarations(header)],
        "cards": cards,
    }


FORMAT = Format("card", constant(HEADER, "kFileVersion"), f"kFileVersion in {HEADER}", _record)
