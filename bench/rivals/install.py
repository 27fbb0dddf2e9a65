"""Installs the peer caches into their own directory, without touching the system."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.results import REPO_ROOT, BenchmarkError

# Installed with --no-deps, because its storage backends need neither CUDA nor most of its other dependencies.
LMCACHE = "lmcache==0.5.7.post1"
# The packages of all systems whose names start with the key.
_WHEELS = {
    # Mooncake's non-CUDA build needs no GPU driver, but still links libcudart.
    "mooncake": ("mooncake-transfer-engine-non-cuda==0.3.13.post1", "nvidia-cuda-runtime-cu12", "requests"),
    "lmcache": (
        *(LMCACHE, "lmcache-rust-raw-block-io==0.5.7rc2", "torch==2.13.0"),
        *("cachetools", "cryptography", "numba", "numpy", "sortedcontainers"),
    ),
}


@dataclass(frozen=True)
class Installation:
    """A virtual environment and a tree of unpacked Debian packages."""

    directory: Path

    @property
    def python(self) -> Path:
        return self.directory / "venv/bin/python"

    @property
    def cuda_runtime(self) -> Path:
        [folder] = (self.directory / "venv/lib").glob("python3*/site-packages/nvidia/cuda_runtime/lib")
        return folder

    @property
    def debian(self) -> Path:
        return self.directory / "debian"

    @property
    def debian_libraries(self) -> str:
        """A value for LD_LIBRARY_PATH."""
        return ":".join(map(str, self.debian.glob("**/lib/*-linux-gnu")))

    def mooncake_program(self, name: str) -> Path:
        [program] = (self.directory / "venv/lib").glob(f"python3*/site-packages/mooncake/mooncake_{name}")
        return program


def install(directory: Path, peers: Sequence[str]) -> Installation:
    """Install the named peers unless they are already present."""
    installation = Installation(directory.resolve())
    installation.directory.mkdir(parents=True, exist_ok=True)
    if not installation.python.exists():
        run_command(engine_python(), "-m", "venv", installation.directory / "venv")
    pip_install = (installation.python, "-m", "pip", "install", "-q")
    wheels = _wheels(peers)
    if LMCACHE in wheels:
        wheels.remove(LMCACHE)
        run_command(*pip_install, "--no-deps", LMCACHE)
    if wheels:
        run_command(*pip_install, *wheels)
    if "vllm-fs" in peers:
        _unpack(installation, "bindfs", ("bindfs", "libfuse2"))
    return installation


def pinned_packages(peers: Sequence[str]) -> list[str]:
    return [wheel for wheel in _wheels(peers) if "==" in wheel]


def _wheels(peers: Sequence[str]) -> list[str]:
    projects = {peer.partition("-")[0] for peer in peers}
    return [wheel for project in sorted(projects) for wheel in _WHEELS.get(project, ())]


def _unpack(installation: Installation, program: str, packages: Sequence[str]) -> None:
    """Unpack Debian packages instead of installing them, so that no service starts."""
    if (installation.debian / "usr/bin" / program).exists():
        return
    downloads = installation.directory / "packages"
    downloads.mkdir(exist_ok=True)
    run_command("apt-get", "download", "-q", *packages, directory=downloads)
    for package in downloads.glob("*.deb"):
        run_command("dpkg-deb", "-x", str(package), str(installation.debian))


def engine_python() -> str:
    """Return an interpreter for which the rivals and the load generator have builds."""
    return run_command(REPO_ROOT / "tools/engine-python").strip()


def run_command(*arguments: object, directory: Path | None = None, timeout: float = 1800.0) -> str:
    """Return a command's output. Raises BenchmarkError if it fails or times out."""
    command = [str(argument) for argument in arguments]
    try:
        return subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=timeout, check=True
        ).stdout
    except (subprocess.TimeoutExpired, subprocess.CalledProcessError) as error:
        raise BenchmarkError(f"{error}\n{error.stderr or error.stdout!s}") from None
