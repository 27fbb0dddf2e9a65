"""Reports the changes in a vLLM release that affect the connector. Reads vLLM's source without importing it.

mypy checks the connector's imports, overrides, calls and attributes against the installed release. If the
installed release is not the pinned release, the script also diffs the methods that the connector relies on,
and type-checks the tests and benchmarks that import vLLM. mypy cannot evaluate conditions on
`compat.RELEASE`, so `tests/engines/releases` covers the older releases instead.
"""

from __future__ import annotations

import argparse
import ast
import difflib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_ENVIRONMENT = ROOT / "build/engines/vllm"
_DIFF_FILE = ROOT / "build/engines/vllm.diff"
_MYPY_TIMEOUT = 900

# In each engine step, vLLM must queue the zeroing of new blocks before it calls `bind_connector_metadata`,
# which starts the loads into those blocks. The methods below determine that order, so changes to them matter
# even though the connector does not call them.
STEP_ORDER = {
    "vllm.v1.worker.gpu_worker.Worker": ["execute_model"],
    "vllm.v1.worker.gpu.model_runner.GPUModelRunner": ["execute_model", "update_requests"],
    "vllm.v1.worker.gpu.kv_connector.ActiveKVConnector": ["pre_forward", "no_forward"],
    "vllm.v1.worker.cpu.standalone_model_runner.StandaloneCPUModelRunner": [
        "execute_model",
        "update_requests",
    ],
}


@dataclass(frozen=True)
class Release:
    """The source of a vLLM release. `directory` contains the package `vllm`."""

    directory: Path

    def type_errors(self, files: Sequence[Path]) -> list[str]:
        """Return mypy's errors for our `files`, each with its notes.

        Raises:
            RuntimeError: mypy could not check the files.
        """
        settings = Path(__file__).with_suffix(".ini")
        # Hide the other installed packages, such as PyTorch, so that mypy analyses vLLM within seconds.
        with tempfile.TemporaryDirectory() as isolated:
            Path(isolated, "vllm").symlink_to(self.directory.resolve() / "vllm")
            result = subprocess.run(
                [sys.executable, "-m", "mypy", "--config-file", settings, *files],
                cwd=ROOT,
                env=os.environ | {"MYPYPATH": isolated},
                capture_output=True,
                text=True,
                timeout=_MYPY_TIMEOUT,
                check=False,
            )
        errors = re.findall(r"^.*: error: .*(?:\n.*: note: .*)*", result.stdout, re.MULTILINE)
        if result.returncode != (1 if errors else 0):
            raise RuntimeError(f"mypy failed:\n{result.stdout}{result.stderr}")
        return errors

    def lineage(self, class_name: str) -> Iterator[ast.ClassDef]:
        """Yield the class with this dotted name and its bases in vLLM, or nothing if it does not exist."""
        module, _, name = class_name.rpartition(".")
        path = self.directory / module.replace(".", "/")
        file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
        if not file.exists():
            return
        tree = ast.parse(file.read_bytes())
        if definition := next((node for node in _classes(tree) if node.name == name), None):
            yield definition
            for base in _base_names(definition):
                yield from self.lineage(f"{module}.{base}")
        elif origin := _vllm_imports(tree).get(name):
            yield from self.lineage(origin)

    def method(self, class_name: str, name: str) -> list[str]:
        """Return a method's lines without comments or formatting, or no lines if it does not exist."""
        for node in self.lineage(class_name):
            if method := _methods(node).get(name):
                return ast.unparse(method).splitlines()
        return []


def _classes(tree: ast.Module) -> list[ast.ClassDef]:
    return [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


def _base_names(node: ast.ClassDef) -> list[str]:
    bases = [base.value if isinstance(base, ast.Subscript) else base for base in node.bases]
    return [base.id for base in bases if isinstance(base, ast.Name)]


def _methods(node: ast.ClassDef) -> dict[str, ast.FunctionDef]:
    return {child.name: child for child in node.body if isinstance(child, ast.FunctionDef)}


def _vllm_imports(tree: ast.Module) -> dict[str, str]:
    """Map each name that a module imports from vLLM to its dotted name."""
    return {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and str(node.module).partition(".")[0] == "vllm"
        for alias in node.names
    }


def _subclasses(files: Sequence[Path]) -> Iterator[tuple[ast.ClassDef, str]]:
    """Yield each class in `files` that extends a vLLM class, with the dotted name of that base class."""
    for file in files:
        tree = ast.parse(file.read_bytes())
        imports = _vllm_imports(tree)
        for node in _classes(tree):
            yield from ((node, imports[base]) for base in _base_names(node) if base in imports)


def find_incompatibilities(files: Sequence[Path], old: Release, new: Release) -> list[str]:
    """Return the type errors that `files` have with the new release but not with the old release."""
    known = {error.splitlines()[0] for error in old.type_errors(files)}
    return [error for error in new.type_errors(files) if error.splitlines()[0] not in known]


def diff_methods(files: Sequence[Path], old: Release, new: Release) -> dict[str, str]:
    """Return, by dotted name, the diff of each changed method in `STEP_ORDER` or overridden in `files`."""
    methods = [(owner, name) for owner, names in STEP_ORDER.items() for name in names]
    methods += [(base, name) for node, base in _subclasses(files) for name in _methods(node)]
    diffs = {}
    for owner, name in methods:
        title = f"{owner}.{name}"
        before = old.method(owner, name)
        after = new.method(owner, name)
        if before != after:
            diffs[title] = "\n".join(difflib.unified_diff(before, after, title, title, lineterm=""))
    return diffs


def _files_that_import_vllm(*folders: str) -> list[Path]:
    files = sorted(file for folder in folders for file in (ROOT / folder).rglob("*.py"))
    return [file for file in files if re.search(r"^ *(from|import) vllm\b", file.read_text(), re.MULTILINE)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("environment", nargs="?", type=Path, default=_ENVIRONMENT)
    environment = parser.parse_args().environment
    package = next(environment.glob("lib/python*/site-packages/vllm"), None)
    if package is None:
        sys.exit("check_vllm: vLLM is not installed; run tools/setup-engines")
    installed = Release(package.parent)
    pinned = Release(environment / "pinned")
    connector = sorted((ROOT / "integration/akv_client/vllm").rglob("*.py"))

    if pinned.directory.exists():
        diffs = diff_methods(connector, pinned, installed)
        _DIFF_FILE.write_text("".join(f"{diff}\n" for diff in diffs.values()))
        print(f"check_vllm: {len(diffs)} methods that the connector relies on changed; read {_DIFF_FILE}")
        for name in diffs:
            print(f"  {name}")
        files = connector + _files_that_import_vllm("bench", "tests")
        errors = find_incompatibilities(files, pinned, installed)
    else:
        errors = installed.type_errors(connector)
    errors += [
        f'tools/check_vllm.py: error: "{owner}.{name}" is gone; find its code and update STEP_ORDER'
        for owner, names in STEP_ORDER.items()
        for name in names
        if not installed.method(owner, name)
    ]
    if errors:
        print(*errors, sep="\n", flush=True)
        sys.exit(
            f"check_vllm: {len(errors)} errors; see the port to a new release in docs/internals/release.md"
        )
    print("check_vllm: the connector fits the installed vLLM")


if __name__ == "__main__":
    main()
