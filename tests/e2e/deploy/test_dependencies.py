"""akv fits into the engines' environments, and works with every dependency at its lower bound."""

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

import pytest
from akv_client.compat.releases import TESTED_RELEASES
from packaging.utils import canonicalize_name

from bench.rivals.install import engine_python
from tests.support.paths import REPO_ROOT
from tools.protogen import lower_bound

PROJECT = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
DEPENDENCIES = [line for line in PROJECT["dependencies"] if not line.startswith("akv-client")]
UV = REPO_ROOT / "tools/uv"
PROGRAMS = Path(sys.executable).parent
# The day after each engine's release, when a new environment got the oldest packages.
RELEASE_DAYS = {
    "vllm==0.26.0": "2026-07-26",
    "vllm==0.31.0": "2026-10-06",
    "vllm==0.36.0": "2026-12-26",
    "sglang==1.0.1": "2026-12-20",
}
# Not every index has these native parts of SGLang.
UNAVAILABLE = ["sgl-deepseek-recipe", "sgl-fa3", "sgl-flash-mla", "sgl-deep-ep", "sgl-deep-gemm"]
TESTS_AT_LOWER_BOUNDS = [
    "tests/unit/cli",
    "tests/unit/clustercli",
    "tests/unit/controlplane",
    "tests/unit/dataplane",
    "tests/unit/fleet",
    "tests/unit/server",
    "tests/integration/cli",
    "tests/integration/controlplane/cluster/api/test_deadlines.py",
    "tests/integration/server/test_serve.py",
]
# The lower bounds differ harmlessly in these cases.
SKIPPED_AT_LOWER_BOUNDS = [
    "test_the_units_command_exists_but_is_not_listed",  # Typer lays out the help differently.
    "test_invalid_durations_are_rejected and nan",  # Typer's ranges accept "nan".
    "test_oversized_sample_is_malformed and value",  # prometheus-client reads 400 digits as infinity.
    "test_variable_overrides_the_file and start_clean",  # pydantic-settings needs 0 instead of "false".
]


def output_of(*command: str | Path, stdin: str = "", **variables: str) -> str:
    environment = os.environ | variables
    result = subprocess.run(
        command,
        input=stdin,
        cwd=REPO_ROOT,
        env=environment,
        capture_output=True,
        text=True,
        timeout=1500,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def create_environment(folder: Path) -> Path:
    """Create an empty virtual environment, and return its site-packages."""
    venv.create(folder, symlinks=True)
    return next(folder.glob("lib/python*/site-packages"))


def engine_packages(engine: str, day: str | None, scratch: Path) -> dict[str, str]:
    """Return the version of each package that installing the engine gives. Only metadata is downloaded."""
    excluded = scratch / "excluded.txt"
    excluded.write_text("\n".join(UNAVAILABLE))
    options = ["--quiet", "--no-config", "--no-header", "--no-annotate", f"--excludes={excluded}"]
    options += ["--python-version=3.12", "--python-platform=x86_64-manylinux_2_34"]
    if day:
        options.append(f"--exclude-newer={day}")
    lines = output_of(UV, "pip", "compile", *options, "-", stdin=engine).splitlines()
    return dict(line.split("==") for line in lines)


def test_oldest_and_newest_engines_are_checked() -> None:
    for engine, releases in TESTED_RELEASES.items():
        for version in releases.replace("x", "0").split(" to "):
            assert f"{engine.lower()}=={version}" in RELEASE_DAYS


@pytest.mark.parametrize("at_release", [True, False], ids=["at-release", "today"])
@pytest.mark.parametrize("engine", RELEASE_DAYS)
def test_pip_changes_no_package_of_an_engine(engine: str, at_release: bool, tmp_path: Path) -> None:
    installed = engine_packages(engine, RELEASE_DAYS[engine] if at_release else None, tmp_path)
    assert "transformers" in installed
    # pip judges an installed package only by its metadata.
    site = create_environment(tmp_path / "engine")
    for name, version in installed.items():
        metadata = site / f"{name.replace('-', '_')}-{version}.dist-info/METADATA"
        metadata.parent.mkdir()
        metadata.write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")

    pip = [sys.executable, "-m", "pip", f"--python={tmp_path}/engine/bin/python"]
    report = json.loads(output_of(*pip, "install", "--quiet", "--dry-run", "--report=-", *DEPENDENCIES))
    added = {canonicalize_name(entry["metadata"]["name"]) for entry in report["install"]}
    assert "structlog" in added
    assert added & installed.keys() == set()


@pytest.mark.timeout(1800)
def test_akv_works_at_the_lower_bounds(tmp_path: Path) -> None:
    """On a Python newer than 3.11, the oldest wheel of a compiled library may be above the lower bound."""
    folder = tmp_path / "oldest"
    site = create_environment(folder)
    python = folder / "bin/python"
    install: list[str | Path] = [UV, "pip", "install", f"--python={python}", "--only-binary=:all:"]
    extras = [line for extra in PROJECT["optional-dependencies"].values() for line in extra]
    output_of(*install, "--resolution=lowest-direct", *DEPENDENCIES, *extras)
    output_of(*install, "hypothesis", "numpy", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist")
    # Reuse this clone's build, with scripts that start the new environment's Python.
    (site / "akv.pth").write_text(f"{REPO_ROOT}\n{REPO_ROOT / 'integration'}\n")
    [client_metadata] = Path(sysconfig.get_path("purelib")).glob("akv_client-*.dist-info")
    shutil.copytree(client_metadata, site / client_metadata.name)
    for name in PROJECT["scripts"]:
        script = Path(shutil.copy(PROGRAMS / name, folder / "bin"))
        script.write_text(script.read_text().replace(str(PROGRAMS), str(python.parent)))
    selection = " and ".join(f"not ({expression})" for expression in SKIPPED_AT_LOWER_BOUNDS)
    output_of(python, "-m", "pytest", "-q", "-n2", "-k", selection, *TESTS_AT_LOWER_BOUNDS)


def generated_code(folder: Path) -> dict[str, str]:
    """Return the modules that tools/protogen.py wrote, without differences of style."""
    modules = folder.glob("akv/*/*_pb2*.py")
    texts = {module.name: re.sub(r"\(object\)(?=:)|\bf(?=')", "", module.read_text()) for module in modules}
    return {name: ast.unparse(ast.parse(text)) for name, text in texts.items()}


def test_generator_of_the_lower_bounds_writes_the_same_code(tmp_path: Path) -> None:
    # The generator has no build for newer versions of Python.
    output_of(engine_python(), "-m", "venv", "--without-pip", tmp_path / "generator")
    python = tmp_path / "generator/bin/python"
    version = ".".join(lower_bound(REPO_ROOT, "grpcio"))
    output_of(UV, "pip", "install", f"--python={python}", f"grpcio-tools=={version}")
    output_of(python, "tools/protogen.py", REPO_ROOT, tmp_path)
    assert generated_code(tmp_path) == generated_code(REPO_ROOT) != {}
