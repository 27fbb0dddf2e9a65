"""Turns a copy of a release into its successor, without a compiler."""

from __future__ import annotations

import hashlib
import shutil
import zipfile
from pathlib import Path

from tools.pack_build import record_line

EXTRA_UNIT = "akv-extra-exporter.service"
EXTRA_COMMAND = "akv-supervisor"
_UNIT = (
    "[Service]\nDynamicUser=yes\nExecStart=/usr/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
)


def version_of(release: Path) -> str:
    (wheel,) = release.glob("akv_server-*.whl")
    return wheel.name.split("-")[1]


def write_checksums(release: Path) -> None:
    sums = release / "SHA256SUMS"
    files = sorted(path for path in release.rglob("*") if path.is_file() and path != sums)
    sums.write_text(
        "".join(
            f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.relative_to(release)}\n"
            for path in files
        )
    )


def _restamp(wheel: Path, old: str, new: str) -> None:
    with zipfile.ZipFile(wheel) as source:
        entries = [(entry, source.read(entry)) for entry in source.infolist() if not entry.is_dir()]
    stamp = next(content for entry, content in entries if entry.filename.endswith("/stamp.txt")).strip()
    wheel.unlink()
    record = ""
    with zipfile.ZipFile(wheel.with_name(wheel.name.replace(old, new)), "w") as target:
        for entry, before in sorted(entries, key=lambda pair: pair[0].filename.endswith("/RECORD")):
            entry.filename = entry.filename.replace(f"-{old}.", f"-{new}.")
            content = before.replace(stamp, stamp.replace(old.encode(), new.encode(), 1))
            if entry.filename.endswith("/METADATA"):
                content = content.replace(f"Version: {old}".encode(), f"Version: {new}".encode())
            elif entry.filename.endswith("/RECORD"):
                content = f"{record}{entry.filename},,\n".encode()
            record += record_line(entry.filename, content)
            target.writestr(entry, content)


def _edit(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text, path
    path.write_text(text.replace(old, new, 1))


def make_next_release(release: Path, target: Path) -> Path:
    """Copy a release with the next version, an extra unit and command, and a changed Prometheus unit."""
    shutil.copytree(release, target)
    old = version_of(release)
    major, minor, _ = old.split(".")
    new = f"{major}.{int(minor) + 1}.0"
    assert len(new) == len(old), "the version is replaced inside compiled programs"
    for wheel in list(target.glob("akv*.whl")):
        _restamp(wheel, old, new)
    deploy = target / "deploy"
    (deploy / "systemd" / EXTRA_UNIT).write_text(_UNIT)
    _edit(deploy / "systemd/awide-prometheus.service", "[Service]\n", "[Service]\nEnvironment=CHANGED=1\n")
    _edit(deploy / "install-awide-cluster.sh", "readonly commands=(", f"readonly commands=({EXTRA_COMMAND} ")
    write_checksums(target)
    return target
