"""Enforce one-way #include dependencies between the folders of dataplane/core and softcard.

Usage: check_includes.py [REPOSITORY]

Prints one line per violation and exits with status 1 if there are any.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

# In each stack, a file may include headers from its own folder and from the folders listed before it. An
# entry does not cover subfolders. The software card is tested against the gateway's initiator, so the two
# share only base/, nvme/, drive/, verbs/ and eviction/. The card's store and transport are independent of
# each other.
STACKS = (
    "base nvme drive verbs transport card card/spdk kv arena eviction memory"
    " gateway/protocol gateway/io gateway/placement gateway/session gateway python",
    "base nvme drive eviction softcard/common softcard/store softcard/target softcard/cli",
    "base nvme verbs softcard/common softcard/transport softcard/target softcard/cli",
)
# The only header of the client that the gateway shares, and the only folder that may include it.
WIRE_FORMAT = ("integration/core/wire_format.hpp", "gateway/protocol")
INCLUDE = re.compile(r'\s*#\s*include\s*([<"])([^">]+)[">]')
SUFFIXES = {".hpp", ".cpp", ".h", ".cc", ".ipp"}


def allowed_folders(folder: str) -> set[str]:
    """Return the folders that `folder` may include, or an empty set if it is not in STACKS."""
    stacks = [stack for stack in map(str.split, STACKS) if folder in stack]
    return {lower for stack in stacks for lower in stack[: stack.index(folder) + 1]}


def project_includes(text: str) -> Iterator[tuple[int, PurePosixPath]]:
    """Yield (line number, path) for each include, except system headers and bare file names."""
    for number, line in enumerate(text.splitlines(), start=1):
        match = INCLUDE.match(line)
        if match is None or "/" not in match[2]:
            continue
        header = PurePosixPath(match[2])
        if match[1] == '"' or allowed_folders(str(header.parent)):
            yield number, header


def source_files(repository: Path) -> Iterator[tuple[Path, str]]:
    """Yield each C++ file with its folder, spelled as in an #include."""
    core = repository / "dataplane/core"
    for tree, include_root in ((core, core), (repository / "softcard", repository)):
        for path in sorted(tree.rglob("*")):
            if path.suffix in SUFFIXES:
                yield path, path.parent.relative_to(include_root).as_posix()


def violations(repository: Path) -> Iterator[str]:
    """Yield a message for each forbidden include and each source file in an unknown folder."""
    for path, folder in source_files(repository):
        allowed = allowed_folders(folder)
        if not allowed:
            yield f"{path}: add {folder}/ to STACKS in tools/check_includes.py"
            continue
        for number, header in project_includes(path.read_text(encoding="utf-8")):
            if str(header.parent) not in allowed and (str(header), folder) != WIRE_FORMAT:
                choices = ", ".join(sorted(allowed))
                yield f'{path}:{number}: {folder}/ includes "{header}", but may include only {choices}'


def main() -> int:
    """Check the repository given on the command line, or by default the repository of this script."""
    default = Path(__file__).resolve().parent.parent
    found = list(violations(Path(sys.argv[1]) if len(sys.argv) > 1 else default))
    print("\n".join(found) if found else "C++ includes: no layering violations")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
