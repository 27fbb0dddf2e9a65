"""Layout and verification of an engine's virtual environment.

<root>/<engine>/<version>[~<variant>]/             the environment
<root>/<engine>/<version>[~<variant>]/engine.json  manifest, written last to mark the installation complete
<root>/<engine>/.wheels-<version>[~<variant>]/     downloads, kept until the installation is complete
"""

from __future__ import annotations

import base64
import csv
import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.files import sync_path
from controlplane.fleet.agent.engines.recipes import EngineRecipe
from controlplane.fleet.agent.files import DocumentError, read_document, write_document
from controlplane.fleet.agent.shards.spec_builder import InstalledEngine
from controlplane.fleet.catalogue import engine_problem

MANIFEST = "engine.json"
_SEPARATOR = "~"


class VerificationError(Exception):
    """An installed package is missing, corrupt or has the wrong version."""


@dataclass(frozen=True, slots=True)
class DesiredEngine:
    engine: str
    version: str
    variant: str = ""

    @property
    def folder(self) -> str:
        return self.version + (f"{_SEPARATOR}{self.variant}" if self.variant else "")

    def problem(self) -> str | None:
        """Return an error if the names are unsafe as a directory name or a pip requirement."""
        return engine_problem(self.engine, self.version, self.variant)


@dataclass(frozen=True, slots=True)
class _Manifest:
    engine: str
    version: str
    variant: str
    packages: dict[str, str]


@dataclass(frozen=True, slots=True)
class Environment:
    """The virtual environment of one engine version."""

    root: Path
    desired: DesiredEngine

    @property
    def path(self) -> Path:
        return self.root / self.desired.engine / self.desired.folder

    @property
    def wheels(self) -> Path:
        return self.root / self.desired.engine / f".wheels-{self.desired.folder}"

    @property
    def lock(self) -> Path:
        return self.root / self.desired.engine / f".lock-{self.desired.folder}"

    @property
    def python(self) -> Path:
        return self.path / "bin" / "python"

    def is_complete(self) -> bool:
        """Return True if installation finished and the interpreter still exists."""
        try:
            manifest = read_document(self.path / MANIFEST, _Manifest)
        except DocumentError:
            return False
        return manifest is not None and manifest.version == self.desired.version and self.python.exists()

    def finish(self, packages: Mapping[str, str]) -> None:
        """Mark the installation complete by writing its manifest, with the version of each package.

        Raises:
            OSError: A file cannot be synced or written.
        """
        # pip does not fsync. Sync the files first, so that a power loss cannot leave a manifest beside empty
        # files.
        for path in self.path.rglob("*"):
            if not path.is_symlink():
                sync_path(path)
        desired = self.desired
        manifest = _Manifest(desired.engine, desired.version, desired.variant, dict(packages))
        write_document(self.path / MANIFEST, manifest)


def verify(environment: Environment, package: str) -> dict[str, str]:
    """Check every installed file against the hash in its package's RECORD.

    Args:
        environment: The environment to check.
        package: The engine's distribution, which must have the desired version.

    Returns:
        The version of each installed package.

    Raises:
        VerificationError: A check failed.
    """
    versions: dict[str, str] = {}
    for site in environment.path.glob("lib/python*/site-packages"):
        for info in sorted(site.glob("*.dist-info")):
            name, _, version = info.name.removesuffix(".dist-info").partition("-")
            versions[_normalize(name)] = version
            for relative, digest in _record_entries(info):
                _check_file(site / relative, digest)
    actual = versions.get(_normalize(package))
    if actual is None:
        raise VerificationError(f"{package} was not installed")
    if _normalize(actual) != _normalize(environment.desired.version):
        raise VerificationError(f"{package} has version {actual}, not {environment.desired.version}")
    return versions


def _record_entries(info: Path) -> Iterator[tuple[str, str]]:
    """Yield (path, digest) for each RECORD entry that has a SHA-256 digest."""
    try:
        text = (info / "RECORD").read_text(encoding="utf-8")
        rows = list(csv.reader(text.splitlines()))
    except OSError as error:
        raise VerificationError(f"{info.name} has no RECORD: {error.strerror}") from error
    except (UnicodeDecodeError, csv.Error) as error:
        raise VerificationError(f"the RECORD of {info.name} can't be read: {error}") from error
    for row in rows:
        if len(row) == 3 and row[1].startswith("sha256="):
            yield row[0], row[1].removeprefix("sha256=")


def _check_file(path: Path, digest: str) -> None:
    try:
        with path.open("rb") as file:
            sha = hashlib.file_digest(file, "sha256")
    except OSError as error:
        raise VerificationError(f"{path} can't be read: {error.strerror}") from error
    if base64.urlsafe_b64encode(sha.digest()).rstrip(b"=").decode() != digest:
        raise VerificationError(f"{path} does not match its RECORD hash")


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def list_installed(root: Path, recipes: dict[str, EngineRecipe]) -> dict[str, dict[str, InstalledEngine]]:
    """List the complete environments under `root`, by engine name and version."""
    engines: dict[str, dict[str, InstalledEngine]] = {}
    for name, recipe in recipes.items():
        folder = root / name
        for path in sorted(folder.iterdir()) if folder.is_dir() else []:
            version, _, variant = path.name.partition(_SEPARATOR)
            environment = Environment(root, DesiredEngine(name, version, variant))
            if not path.name.startswith(".") and environment.is_complete():
                command = recipe.expand(recipe.command, version, path)
                engines.setdefault(name, {})[version] = InstalledEngine(version, command, str(path / "bin"))
    return engines
