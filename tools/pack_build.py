"""Packs the output of tools/setup into the akv-server and akv-client wheels: pack_build.py DIRECTORY.

Nothing is compiled. The installer runs this script as root, with the Python that will run the services. The
script therefore uses only the standard library, and writes nothing into the clone.
"""

from __future__ import annotations

import base64
import hashlib
import sys
import sysconfig
import tomllib
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PYTHON = f"python3.{sys.version_info.minor}"
NATIVE_PROGRAMS = ("akv/libexec/akv-softcard", "akv/libexec/akv-nvme")


def package_files(parent: Path, package: str) -> dict[str, Path]:
    """Return the files of a package by their names in a wheel, without C++, protos and caches."""
    files = {}
    for path in (parent / package).rglob("*"):
        name = path.relative_to(parent)
        is_cache = any(part == "__pycache__" or part.startswith(".") for part in name.parts)
        is_source = name.is_relative_to("dataplane/core") or name.suffix == ".proto"
        if path.is_file() and not is_cache and not is_source:
            files[str(name)] = path
    return files


def record_line(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{name},sha256={digest},{len(content)}\n"


def write_wheel(directory: Path, distribution: str, files: dict[str, Path]) -> None:
    """Write the wheel of `distribution` (`akv_server-0.1.0`) with the metadata of its editable install."""
    info = f"{distribution}.dist-info"
    installed = ROOT / ".venv/lib" / PYTHON / "site-packages" / info
    platform = sysconfig.get_platform().replace("-", "_")
    tag = f"cp3{sys.version_info.minor}-cp3{sys.version_info.minor}-{platform}"
    contents = {name: path.read_bytes() for name, path in sorted(files.items())}
    for name in ("METADATA", "entry_points.txt", "licenses/LICENSE"):
        contents[f"{info}/{name}"] = (installed / name).read_bytes()
    contents[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: {tag}\n".encode()
    record = "".join(record_line(name, content) for name, content in contents.items())
    contents[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    with zipfile.ZipFile(directory / f"{distribution}-{tag}.whl", "w") as wheel:
        for name, content in contents.items():
            entry = zipfile.ZipInfo(name)
            mode = 0o100755 if name in NATIVE_PROGRAMS else 0o100644
            entry.external_attr = mode << 16
            wheel.writestr(entry, content)


def pack(directory: Path) -> None:
    """Write both wheels into `directory`. Raises OSError if a part of the build is missing."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    version = project["project"]["version"]
    wheel = project["tool"]["scikit-build"]["wheel"]
    files = {name: ROOT / source for source, name in wheel["force-include"].items()}
    for package in wheel["packages"]:
        files |= package_files(ROOT, package)
    files |= {name: ROOT / name for name in NATIVE_PROGRAMS}  # Named, so that a missing program is an error.
    write_wheel(directory, f"akv_server-{version}", files)
    write_wheel(directory, f"akv_client-{version}", package_files(ROOT / "integration", "akv_client"))


if __name__ == "__main__":
    try:
        pack(Path(sys.argv[1]))
    except OSError as error:
        sys.exit(f"cannot pack the build: {error}; run make setup-run")
