"""Installs the one package of a hash-pinned lock file into a directory: install_wheel.py LOCK DIRECTORY.

This runs on the host's Python, which may be 3.8, and which on Debian and Ubuntu may lack both pip and venv.
"""

from __future__ import annotations

import hashlib
import html
import io
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import urljoin
from urllib.request import urlopen

TIMEOUT_SECONDS = 180
MAX_DOWNLOAD_BYTES = 256 << 20


def install_with_pip(pip: list[str], lock: Path, target: Path) -> None:
    options = ["--quiet", "--disable-pip-version-check", "--require-hashes", "--only-binary=:all:"]
    subprocess.run([*pip, "install", *options, "--target", target, "-r", lock], check=True)


def unpack_pip_from_apt(scratch: Path) -> Path | None:
    """Return the distribution's wheel of pip, or None if apt cannot download it. This needs no root."""
    if shutil.which("apt-get") is None:
        return None
    subprocess.run(["apt-get", "-qq", "download", "python3-pip-whl"], cwd=scratch, check=False)
    for package in scratch.glob("*.deb"):
        subprocess.run(["dpkg-deb", "--extract", package, scratch], check=True)
    return next(scratch.rglob("pip-*.whl"), None)


def download(url: str) -> bytes:
    with urlopen(url, timeout=TIMEOUT_SECONDS) as response:  # noqa: S310  # The user chose the index.
        return bytes(response.read(MAX_DOWNLOAD_BYTES))


def install_from_index(index: str, lock: Path, target: Path) -> None:
    """Unpack the package's stable-ABI wheel for this machine from a PEP 503 index."""
    text = lock.read_text()
    name, version = text.split()[0].split("==")
    page = f"{index.rstrip('/')}/{name}/"
    link = rf'href="([^"]*-{re.escape(version)}-cp\d+-abi3-manylinux[^"]*_{platform.machine()}\.whl[^"]*)"'
    match = re.search(link, download(page).decode())
    if match is None:
        sys.exit(f"the package index has no wheel of {name} {version} for {platform.machine()}")
    wheel = download(urljoin(page, html.unescape(match[1])))
    if f"--hash=sha256:{hashlib.sha256(wheel).hexdigest()}" not in text:
        sys.exit(f"the wheel of {name} does not match {lock.name}; check PIP_INDEX_URL")
    with zipfile.ZipFile(io.BytesIO(wheel)) as archive:
        archive.extractall(target)


def install(lock: Path, target: Path, scratch: Path) -> None:
    if find_spec("pip"):
        install_with_pip([sys.executable, "-m", "pip"], lock, target)
    elif find_spec("ensurepip"):
        subprocess.run([sys.executable, "-m", "venv", scratch], check=True)
        install_with_pip([f"{scratch}/bin/python", "-m", "pip"], lock, target)
    elif index := os.environ.get("PIP_INDEX_URL"):
        install_from_index(index, lock, target)
    elif wheel := unpack_pip_from_apt(scratch):
        install_with_pip([sys.executable, f"{wheel}/pip"], lock, target)
    else:
        sys.exit(
            f"{sys.executable} has neither pip nor venv. Install python3-venv or, without root, "
            "set PIP_INDEX_URL to the address of PyPI or your mirror, which ends in /simple"
        )


if __name__ == "__main__":
    try:
        with tempfile.TemporaryDirectory() as directory:
            install(Path(sys.argv[1]), Path(sys.argv[2]), Path(directory))
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot install {sys.argv[1]}: {error}; check that the package index is reachable")
