"""Record the formats whose present version has no recording yet.

Usage: python -m tests.formats

A recording is never overwritten. Delete one only if no release has that version.
"""

import json
import sys
import tempfile
from pathlib import Path

from tests.formats import backup, card, clears, directory, drives, etcd, keys, values, wire
from tests.formats.recording import Format, load

FORMATS = (
    wire.FORMAT,
    values.FORMAT,
    card.FORMAT,
    etcd.FORMAT,
    backup.FORMAT,
    directory.FORMAT,
    drives.FORMAT,
    clears.FORMAT,
    *keys.FORMATS,
)


def record(kind: Format, folder: Path) -> bool:
    """Write the recording unless there is one, and return False if that one differs."""
    recording = kind.record(folder)
    if kind.file.exists():
        return bool(load(kind.file)["exact"] == recording["exact"])
    kind.file.write_text(json.dumps(recording | kind.sample(), indent=1) + "\n", encoding="utf-8")
    print(f"recorded {kind.file.name}")
    return True


def main() -> None:
    refusals = []
    for kind in FORMATS:
        with tempfile.TemporaryDirectory(prefix="akv-") as folder:
            if not record(kind, Path(folder)):
                refusals.append(f"not overwritten: {kind.advice}")
    sys.exit("\n".join(refusals) or 0)


if __name__ == "__main__":
    main()
