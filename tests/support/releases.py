"""Runs other releases: a real build of the last release, or a copy of this build with a later version."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from akv.cli.local.process import Process
from controlplane.base.programs import NATIVE_DIRECTORY
from tests.support.paths import REPO_ROOT
from tests.support.procs import DEFAULT_TIMEOUT

_BIN = Path(sys.executable).parent

# Arguments: the gateway's socket, a key to store, and the keys to read. A key's value is the key, repeated.
_CLIENT = """
import json, sys, akv_client
socket, stored, *wanted = sys.argv[1:]
with akv_client.connect(socket, namespace="team", timeout=60) as client:
    client.announce({"model": {"dtype": "0a1b2c3d"}})
    client.put([stored], [stored.encode() * 50_000])
    buffers = {key: bytearray(len(key) * 50_000) for key in (stored, *wanted)}
    client.get(list(buffers), list(buffers.values()))
    hits = [key for key, value in buffers.items() if value == key.encode() * 50_000]
    print(json.dumps({"hits": hits, "error": client.last_error and repr(client.last_error)}))
"""


@dataclass(frozen=True)
class Build:
    """A tree with the Python packages and a `.venv`, as `make setup` leaves it."""

    root: Path

    @property
    def release(self) -> str:
        return (self.root / "controlplane/base/stamp.txt").read_text().split()[0]

    @property
    def commit(self) -> str:
        return (self.root / "controlplane/base/stamp.txt").read_text().split()[1]

    @property
    def series(self) -> str:
        """The first two numbers of the release."""
        return ".".join(self.release.split(".")[:2])

    @property
    def launcher(self) -> list[str]:
        """A command prefix that replaces the working tree's programs with the programs of this build."""
        if self.root == REPO_ROOT:
            return []
        script = (
            'cd "$0" && scripts=$1 && native=$2 && shift 2 && unset PYTHONPATH && '
            'set -- "${@/#"$scripts"/$0/.venv/bin}" && exec "${@/#"$native"/$0/.venv/bin}"'
        )
        return ["bash", "-c", script, str(self.root), str(_BIN), str(NATIVE_DIRECTORY)]

    def take_over(self, *processes: Process) -> None:
        """Restart the processes with this build's programs."""
        for process in processes:
            process.stop()
            process.launcher = self.launcher
            process.start()

    def use_client(self, socket: Path, stored: str, *wanted: str) -> dict[str, Any]:
        """Store the key `stored` with this build's client, and read it and the `wanted` keys.

        The result has the fields `hits` and `error`.
        """
        command = [*self.launcher, sys.executable, "-c", _CLIENT, str(socket), stored, *wanted]
        result: dict[str, Any] = json.loads(subprocess.check_output(command, timeout=DEFAULT_TIMEOUT))
        return result


THIS = Build(REPO_ROOT)


def later_release(directory: Path, steps: int) -> Build:
    """Copy this build, and raise the minor version that the copy reports by `steps`."""
    first, second = map(int, THIS.series.split("."))
    stamp = f"{THIS.release} {THIS.commit}".encode()
    claim = f"{first}.{second + steps}.0 {'f' * len(stamp)}".encode()[: len(stamp)]
    for package in ("akv", "controlplane", "dataplane", "integration/akv_client"):
        shutil.copytree(
            REPO_ROOT / package, directory / Path(package).name, ignore=shutil.ignore_patterns("core")
        )
    programs = directory / ".venv/bin"
    programs.mkdir(parents=True)
    card = directory / "akv/libexec/akv-softcard"
    (programs / card.name).symlink_to(card)
    for file in (card, *directory.glob("dataplane/*.so"), *directory.rglob("stamp.txt")):
        file.write_bytes(file.read_bytes().replace(stamp, claim))
    # The wrapper passes -S, because the import hooks that `site` installs would load the original tree.
    path = os.pathsep.join(map(str, (directory, sysconfig.get_path("purelib"))))
    python = programs / Path(sys.executable).name
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{path}" exec "{sys.executable}" -S "$@"\n')
    python.chmod(0o755)
    return Build(directory)


def adjacent_builds(directory: Path) -> tuple[Build, Build]:
    """Return an older and a newer build: $AKV_LAST_RELEASE and this one, or else this one and a copy."""
    if last := os.environ.get("AKV_LAST_RELEASE"):
        return Build(REPO_ROOT / last), THIS
    return THIS, later_release(directory, 1)
