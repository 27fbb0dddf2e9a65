"""The client's release and commit, which the build wrote to stamp.txt."""

from pathlib import Path

RELEASE, COMMIT = Path(__file__).with_name("stamp.txt").read_text(encoding="ascii").split()
VERSION_LINE = f"akv-client {RELEASE} (commit {COMMIT})"
