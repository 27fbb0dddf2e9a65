"""Installs and locks conda-forge packages with py-rattler. Run it through tools/conda-env.

This runs on the host's Python before any environment exists, so it has to work on Python 3.8.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from pathlib import Path

import rattler
from rattler.exceptions import GatewayError, InstallerError, SolverError
from rattler.networking import Client
from rattler.networking.middleware import RetryMiddleware

CHANNEL = rattler.Channel(os.environ.get("AKV_CONDA_CHANNEL") or "conda-forge")
OLDEST_SYSTEM = {"__unix": "0", "__linux": "4.18", "__glibc": "2.28"}
DOWNLOAD_TIMEOUT_SECONDS = 1800


def http_client() -> Client:
    return Client([RetryMiddleware()], timeout=DOWNLOAD_TIMEOUT_SECONDS)


async def solve(platform: str, specs: list[str], cache: Path) -> list[str]:
    """Return the lock lines, `PLATFORM SUBDIR/FILE SHA256`, of `specs` and their dependencies."""
    system = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), "0")
        for name, version in OLDEST_SYSTEM.items()
    ]
    records = await rattler.solve(
        [CHANNEL],
        specs,
        gateway=rattler.Gateway(cache_dir=cache, client=http_client()),
        platforms=[rattler.Platform(platform), "noarch"],
        virtual_packages=system,
    )
    lines = []
    for record in records:
        if record.sha256 is None:
            sys.exit(f"conda-env: {record.file_name} has no SHA-256; choose a newer version")
        lines.append(f"{platform} {record.subdir}/{record.file_name} {record.sha256.hex()}")
    return sorted(lines)


def locked_record(line: str) -> rattler.RepoDataRecord:
    _, path, sha256 = line.split()
    subdir, file_name = path.split("/")
    name, version, build_and_suffix = file_name.rsplit("-", 2)
    build = build_and_suffix.replace(".tar.bz2", "").replace(".conda", "")
    package = rattler.PackageRecord(name, version, build, 0, subdir, sha256=bytes.fromhex(sha256))
    return rattler.RepoDataRecord(package, file_name, CHANNEL.base_url + path, CHANNEL.base_url)


def install(prefix: Path, packages: list[str], cache: Path, *, dependencies: bool) -> None:
    """Install `packages`, which is one lock file or a list of specifications, into `prefix`."""
    platform = str(rattler.Platform.current())
    if packages[0].endswith(".lock"):
        lines = Path(packages[0]).read_text().splitlines()
    else:
        lines = asyncio.run(solve(platform, packages, cache))
    records = [locked_record(line) for line in lines if line.startswith(f"{platform} ")]
    if not dependencies:
        names = {package.partition("=")[0] for package in packages}
        records = [record for record in records if record.name.normalized in names]
    if not records:
        sys.exit(f"conda-env: {packages[0]} has no packages for {platform}")
    asyncio.run(rattler.install(records, prefix, cache_dir=cache / "packages", client=http_client()))


def main() -> None:
    parser = argparse.ArgumentParser(prog="conda-env")
    parser.add_argument("--cache", type=Path, required=True)
    parser.add_argument("--solve", action="store_true")
    parser.add_argument("--no-deps", action="store_true")
    parser.add_argument("target", help="a directory, or a platform with --solve")
    parser.add_argument("packages", nargs="+")
    options = parser.parse_args()
    try:
        if options.solve:
            print("\n".join(asyncio.run(solve(options.target, options.packages, options.cache))))
        else:
            prefix = Path(options.target)
            install(prefix, options.packages, options.cache, dependencies=not options.no_deps)
    except (GatewayError, InstallerError, SolverError) as error:
        sys.exit(
            f"conda-env: {error}\nconda-env: to use a mirror of conda-forge, set AKV_CONDA_CHANNEL to its URL"
        )


if __name__ == "__main__":
    main()
    # A thread of py-rattler that is still finishing would abort the interpreter's normal shutdown.
    sys.stdout.flush()
    os._exit(0)
