"""Identifies the code that computes KV by its content.

People patch engines in place, so neither a version number nor an installer's record identifies that code.

Whole packages count, and not the imported modules, because the set of imported modules differs between equal
engines and omits the sources of kernels. No digest is kept between starts, because timestamps would be an
unreliable key. General-purpose libraries are omitted for their size.
"""

from __future__ import annotations

import logging
import os
import re
import sys
import sysconfig
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import Any

from akv_client.identity.packages import EXECUTABLE_SUFFIXES, is_installed, list_package, recorded_packages
from akv_client.identity.remote_code import REMOTE_PACKAGE, list_remote_files

logger = logging.getLogger(__name__)

# akv's plugin imports this module early in an engine's start, and forked workers inherit the value. The start
# of the process would be too early, because a shell may install the engine and then become the engine.
_STARTED_NS = time.time_ns()
_READ_BYTES = 256 << 10
# akv's client computes no KV. The others are general-purpose libraries that take up to gigabytes, and whose
# releases differ only in rounding.
_OMITTED = {
    *sys.stdlib_module_names,
    *("akv_client", "aiter", "cuda", "cutlass", "distutils", "flashinfer", "google", "numpy", "nvidia"),
    *("ray", "scipy", "setuptools", "torch", "torchaudio", "torchvision", "triton"),
}
# These packages have optional imports of nearly everything, so what they import does not count.
_NOT_FOLLOWED = {"sglang", "transformers", "vllm"}
_IMPORT = re.compile(
    r"(?:^|[:;])[ \t]*(?:from[ \t]+(\w+)[\w.]*[ \t]+import\b|import[ \t]+([\w., \t]+))"
    r"""|(?:import_module|__import__)\(\s*["'](\w+)""",
    re.MULTILINE,
)


def find_plugins(group: str, allowed: Collection[str] | None = None) -> list[EntryPoint]:
    """Return the entry points of a group that the engine has loaded, except for akv's own.

    Args:
        group: The name of the group.
        allowed: The names to which the engine restricts the group, or None if there is no restriction.
    """
    return [
        plugin
        for plugin in entry_points(group=group)
        if (allowed is None or plugin.name in allowed)
        and plugin.module in sys.modules
        and _package_of(plugin.module) != "akv_client"
    ]


def _package_of(module: str) -> str:
    package = module.partition(".")[0]
    return "__main__" if package == "__mp_main__" else package  # A spawned process renames the script.


def _plugin_packages(plugin: EntryPoint) -> set[str]:
    record = plugin.dist.read_text("RECORD") if plugin.dist else None
    return {_package_of(plugin.module)} | recorded_packages(record or "")


def _startup_modules() -> set[str]:
    """Return `sitecustomize`, with which an overlay patches an engine, unless it is the system's own."""
    file = getattr(sys.modules.get("sitecustomize"), "__file__", None)
    return {"sitecustomize"} if file and os.path.dirname(file) != sysconfig.get_path("stdlib") else set()


def _imported_packages(files: Iterable[str]) -> set[str]:
    """Return the packages that Python files import anywhere, even in a function that has yet to run."""
    packages = set()
    for file in files:
        if file.endswith(".py") and os.access(file, os.R_OK):
            for groups in _IMPORT.findall(Path(file).read_text(encoding="utf-8", errors="replace")):
                packages.update(re.findall(r"(?:^|,)\s*(\w+)", "".join(groups)))
    return packages


class CodeHasher:
    """Hashes the packages of an engine's process, and reads each package only once.

    The methods return data for `keys.fingerprint`, block while they read files, and raise `OSError` if a read
    fails.

    Args:
        new_hash: Creates a cryptographic hash with the interface of `hashlib`.
        started_ns: The time from which the engine has imported code. If a file of code was modified later,
            the engine may run either version of it, so its package gets a random digest.
    """

    def __init__(self, new_hash: Callable[[], Any], started_ns: int = _STARTED_NS) -> None:
        self._new_hash = new_hash
        self._started_ns = started_ns
        self._digests: dict[str, bytes] = {}
        self._imports: dict[str, set[str]] = {}

    def packages(self, names: Iterable[str]) -> dict[str, bytes]:
        """Return the digests of those top-level packages that exist, by name."""
        digests = {}
        for name in names:
            if name not in self._digests and (files := list_package(name)):
                self._digests[name] = self._hash_package(files)
            if name in self._digests:
                digests[name] = self._digests[name]
        return digests

    def extensions(
        self, engine: str, plugins: Collection[EntryPoint], named: Iterable[str], used: Collection[str]
    ) -> object:
        """Describe the code from outside the engine's package, with the packages that this code imports.

        Args:
            engine: The engine's package.
            plugins: The result of `find_plugins`.
            named: The modules that the engine's settings name.
            used: Other modules that the model runs, including modules of remote code.
        """
        roots = _startup_modules().union(map(_package_of, named), *map(_plugin_packages, plugins))
        remote_files = list_remote_files(used)
        pending = roots | set(map(_package_of, used)) | _imported_packages(remote_files)
        seen = _OMITTED | {engine, REMOTE_PACKAGE}
        digests: dict[str, bytes] = {}
        while pending := pending - seen:
            seen |= pending
            found = self.packages(pending)
            digests |= found
            # The search ends at an installed library, whose own imports would lead to most other packages.
            followed = [
                name for name in found.keys() - _NOT_FOLLOWED if name in roots or not is_installed(name)
            ]
            pending = set().union(*map(self._imports_of, followed))
        entries = {(plugin.group, plugin.name, plugin.value) for plugin in plugins}
        return [entries, digests, self.files(remote_files)]

    def files(self, paths: Iterable[str]) -> object:
        """Describe files by their base names and their content."""
        return {(os.path.basename(path), self._hash_file(path)[0]) for path in paths}

    def _imports_of(self, name: str) -> set[str]:
        if name not in self._imports:
            self._imports[name] = _imported_packages(list_package(name).values())
        return self._imports[name]

    def _hash_package(self, files: Mapping[str, str]) -> bytes:
        digest = self._new_hash()
        for name, path in sorted(files.items()):
            content, is_modified = self._hash_file(path)
            if is_modified and path.endswith(EXECUTABLE_SUFFIXES):
                logger.warning(
                    "akv: this engine shares no blocks with others, because %s changed after the engine "
                    "started; restart the engine",
                    path,
                )
                return os.urandom(32)
            digest.update(b"%b\0%b\0" % (os.fsencode(name), content.encode()))
        return bytes(digest.digest())

    def _hash_file(self, path: str) -> tuple[str, bool]:
        """Return the hash of a file's content, and True if the file was modified after the engine's start."""
        digest = self._new_hash()
        try:
            descriptor = os.open(path, os.O_RDONLY)
        except (FileNotFoundError, PermissionError):  # The engine cannot read this file either.
            return "", False
        try:
            while data := os.read(descriptor, _READ_BYTES):
                digest.update(data)
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
        # One time alone proves no edit: a new hard link changes the ctime, and an archive can set any mtime.
        return digest.hexdigest(), min(status.st_mtime_ns, status.st_ctime_ns) > self._started_ns
