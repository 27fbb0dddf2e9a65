"""Engine installation with real pip and locally built wheels."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import zipfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random

import pytest

from controlplane.base.backoff import Backoff
from controlplane.base.files import claim_directory
from controlplane.fleet.agent.engines import provisioner as provisioner_module
from controlplane.fleet.agent.engines.environment import DesiredEngine, Environment, VerificationError, verify
from controlplane.fleet.agent.engines.provisioner import DETAIL_CHARACTERS, Provisioner
from controlplane.fleet.agent.engines.recipes import NEWEST_PYTHON, EngineRecipe, Variant
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually
from tests.support.wheels import make_wheel

SECONDS = 90.0


def recipe(wheels: Path, **fields: object) -> EngineRecipe:
    values: dict[str, object] = {
        "package": "tiny-engine",
        "requirement": "tiny-engine=={version}",
        "command": ["{env}/bin/tiny-engine", "serve"],
        "probe": ["{env}/bin/python", "-c", "import tiny_engine"],
        "pip_arguments": ["--no-index", "--find-links", str(wheels)],
        **fields,
    }
    return EngineRecipe.model_validate(values)


@asynccontextmanager
async def provisioner(
    root: Path, engine: EngineRecipe, on_change: Callable[[], None] = lambda: None, **fields: object
) -> AsyncIterator[Provisioner]:
    installer = Provisioner(
        root,
        {"tiny": engine},
        on_change,
        retry=Backoff(0.05, 0.1),
        **fields,  # type: ignore[arg-type]
    )
    task = asyncio.create_task(installer.run())
    try:
        yield installer
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def wait_state(installer: Provisioner, state: str, detail: str = "") -> str:
    def matches() -> bool:
        return any(entry.state == state and detail in entry.detail for entry in installer.states)

    await eventually(matches, f"{state} {detail}, it is {installer.states}", SECONDS)
    return installer.states[0].detail


def mark_installed(root: Path, version: str) -> None:
    """Create an environment that has only a manifest and an interpreter."""
    claim_directory(root, "engines_dir")
    environment = Environment(root, DesiredEngine("tiny", version))
    (environment.path / "bin").mkdir(parents=True)
    environment.python.touch()
    environment.finish({})


OLDER_PYTHONS = [m for m in range(10, sys.version_info.minor) if Path(f"/usr/bin/python3.{m}").exists()]


@pytest.mark.skipif(not OLDER_PYTHONS, reason="the system has no Python older than this one")
async def test_engine_without_a_build_for_the_agents_python_gets_an_older_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wheels, root = tmp_path / "wheels", tmp_path / "engines"
    make_wheel(wheels, "1.2.0")
    monkeypatch.setitem(NEWEST_PYTHON, "tiny-engine", OLDER_PYTHONS[0])
    async with provisioner(root, recipe(wheels)) as installer:
        installer.set_desired([DesiredEngine("tiny", "1.2.0")])
        await wait_state(installer, "installed")
    libraries = Environment(root, DesiredEngine("tiny", "1.2.0")).path / "lib"
    assert os.listdir(libraries) == [f"python3.{OLDER_PYTHONS[0]}"]


async def test_installs_verifies_and_runs_engine(tmp_path: Path) -> None:
    wheels, root = tmp_path / "wheels", tmp_path / "engines"
    make_wheel(wheels, "1.2.0", requires="helper")
    make_wheel(wheels, "3.0", "helper")
    states: list[str] = []
    instances: list[Provisioner] = []

    def on_change() -> None:
        states.extend(entry.state for entry in instances[0].states if instances)

    async with provisioner(root, recipe(wheels), lambda: on_change() if instances else None) as installer:
        instances.append(installer)
        installer.set_desired([DesiredEngine("tiny", "1.2.0")])
        await wait_state(installer, "installed")
        assert list(dict.fromkeys(states)) == [
            "wanted",
            "downloading",
            "installing",
            "verifying",
            "installed",
        ]
        assert installer.versions() == {"tiny": "1.2.0"}
        installed = installer.installed["tiny"]["1.2.0"]
    output = await asyncio.to_thread(subprocess.check_output, [*installed.command, "x"], text=True)
    assert output == "tiny engine 1.2.0 serve x\n"
    assert not Environment(root, DesiredEngine("tiny", "1.2.0")).wheels.exists()
    # A restarted agent finds the engine, and verification detects a modified file.
    async with provisioner(root, recipe(wheels)) as installer:
        await eventually(lambda: installer.versions() == {"tiny": "1.2.0"}, "the engine is found", SECONDS)
    environment = Environment(root, DesiredEngine("tiny", "1.2.0"))
    verify(environment, "tiny-engine")
    module = next(environment.path.glob("lib/*/site-packages/tiny_engine.py"))
    module.write_text("pass\n")
    with pytest.raises(VerificationError, match="does not match its RECORD hash"):
        verify(environment, "tiny-engine")


async def test_failed_install_is_retried_and_unused_versions_are_pruned(
    tmp_path: Path,
) -> None:
    wheels, root = tmp_path / "wheels", tmp_path / "engines"
    wheels.mkdir()
    for number in range(1, 6):
        mark_installed(root, f"{number}.0")
    # These produce long warnings before the actual error, which forces truncation.
    nowhere = [word for n in range(5) for word in ("--find-links", f"/nowhere/{n}{'x' * 200}")]
    engine = recipe(wheels, pip_arguments=["--no-index", "--find-links", str(wheels), *nowhere])
    async with provisioner(root, engine, in_use=lambda: [("tiny", "1.0")], kept_versions=1) as installer:
        installer.set_desired([DesiredEngine("tiny", "9.0")])
        output = await wait_state(installer, "failed")
        assert output.startswith("python pip exited with code 1: ")
        assert output.endswith("ERROR: No matching distribution found for tiny-engine==9.0")
        assert len(output) == DETAIL_CHARACTERS
        assert installer.versions() == {"tiny": "5.0"}
        make_wheel(wheels, "9.0")
        await wait_state(installer, "installed")
        assert set(installer.installed["tiny"]) == {"1.0", "5.0", "9.0"}
        versions = {path.name for path in (root / "tiny").iterdir() if path.is_dir()}
        assert versions == {"1.0", "5.0", "9.0"}, "retired versions are deleted"


async def test_environments_of_another_program_are_kept(tmp_path: Path) -> None:
    theirs = tmp_path / "engines/tiny/1.0/pyvenv.cfg"
    theirs.parent.mkdir(parents=True)
    theirs.write_text("theirs")
    async with provisioner(tmp_path / "engines", recipe(tmp_path)) as installer:
        installer.set_desired([DesiredEngine("tiny", "1.0")])
        await wait_state(installer, "failed", "engines_dir")
    assert theirs.read_text() == "theirs"


async def test_unlisted_engine_stays_installed_and_is_not_retried(
    tmp_path: Path,
) -> None:
    wheels, root = tmp_path / "wheels", tmp_path / "engines"
    wheels.mkdir()
    mark_installed(root, "1.0")
    async with provisioner(root, recipe(wheels)) as installer:
        installer.set_desired([DesiredEngine("tiny", "9.0")])
        await wait_state(installer, "failed")
        installer.set_desired([])
        assert installer.states == []
        make_wheel(wheels, "9.0")  # a retry would now succeed
        installer.set_desired([DesiredEngine("tiny", "1.0")])
        await wait_state(installer, "installed")
        installer.set_desired([])
        assert [(entry.version, entry.state) for entry in installer.states] == [("1.0", "installed")]
        assert installer.versions() == {"tiny": "1.0"}


async def test_hash_mismatch_fails_the_install(tmp_path: Path) -> None:
    wheels, root = tmp_path / "wheels", tmp_path / "engines"
    make_wheel(wheels, "1.0", bad_hash=True)
    async with provisioner(root, recipe(wheels)) as installer:
        installer.set_desired([DesiredEngine("tiny", "1.0")])
        await wait_state(installer, "failed", "does not match its RECORD hash")
        assert installer.versions() == {}


async def test_unsupported_engines(tmp_path: Path) -> None:
    engine = recipe(tmp_path, variants={"cuda": Variant()})
    cases = {
        DesiredEngine("unknown", "1"): "unknown engine",
        DesiredEngine("tiny", ">=1"): "is not a version",
        DesiredEngine("tiny", "1.0", "cpu"): "only as cuda",
        DesiredEngine("tiny", "../../x"): "is not a version",
        DesiredEngine("tiny", "1.0"): "as cpu, only as cuda",
    }
    for set_desired, reason in cases.items():
        async with provisioner(tmp_path / "engines", engine) as installer:
            installer.set_desired([set_desired])
            await wait_state(installer, "unsupported", reason)
    assert not (tmp_path / "engines").exists()


def test_corrupt_wheels_are_deleted(tmp_path: Path) -> None:
    intact = tmp_path / "whole"
    with zipfile.ZipFile(intact, "w", zipfile.ZIP_DEFLATED) as archive:
        for number in range(3):
            archive.writestr(f"file-{number}.py", "".join(f"{n} = {n * number}\n" for n in range(500)))
    data = intact.read_bytes()
    random = Random(1)
    for _ in range(400):
        damaged, begin = bytearray(data), random.randrange(len(data))
        end = min(len(data), begin + random.choice((1, 4, 64, 512)))
        filling = b"\0" * (end - begin) if random.random() < 0.3 else random.randbytes(end - begin)
        damaged[begin:end] = filling
        (tmp_path / "wheels").mkdir(exist_ok=True)
        (tmp_path / "wheels" / "a.whl").write_bytes(damaged)
        provisioner_module._delete_corrupt_wheels(tmp_path / "wheels")
    (tmp_path / "wheels" / "a.whl").write_bytes(data[:-100])
    (tmp_path / "wheels" / "b.whl").write_bytes(data)
    hole = bytearray(data)
    hole[100:600] = bytes(500)
    (tmp_path / "wheels" / "c.whl").write_bytes(hole)
    provisioner_module._delete_corrupt_wheels(tmp_path / "wheels")
    assert [path.name for path in (tmp_path / "wheels").iterdir()] == ["b.whl"]


@pytest.mark.parametrize("record", [b"\xff,sha256=x,1\n", b"x" * 200_000 + b",sha256=x,1\n"])
def test_unreadable_record_file_fails_verification(tmp_path: Path, record: bytes) -> None:
    environment = Environment(tmp_path, DesiredEngine("tiny", "1.0"))
    info = environment.path / "lib/python3.11/site-packages/tiny_engine-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "RECORD").write_bytes(record)
    with pytest.raises(VerificationError, match=r"the RECORD of tiny_engine-1\.0\.dist-info can't be read"):
        verify(environment, "tiny-engine")


_KILLED = """
import asyncio, sys
from pathlib import Path
from controlplane.fleet.agent.engines import provisioner
from tests.e2e.fleet.agent.engines.test_provisioner import DesiredEngine, recipe
provisioner._make_venv = lambda _: ("/bin/sh", "-c", "echo $$ > {pid}; exec sleep 600", "sh")
async def main():
    installer = provisioner.Provisioner(Path("{root}"), {{"tiny": recipe(Path("{wheels}"))}}, lambda: None)
    installer.set_desired([DesiredEngine("tiny", "1.0")])
    await installer.run()
asyncio.run(main())
"""


async def test_orphaned_install_keeps_the_lock(tmp_path: Path) -> None:
    wheels, root, pid = tmp_path / "wheels", tmp_path / "engines", tmp_path / "pid"
    wheels.mkdir()
    script = _KILLED.format(pid=pid, root=root, wheels=wheels)
    killed = await asyncio.create_subprocess_exec(sys.executable, "-c", script, cwd=REPO_ROOT)
    try:
        await eventually(
            lambda: pid.exists() and pid.read_text().strip() != "", "the install starts", SECONDS
        )
    finally:
        killed.kill()
        await killed.wait()
    orphan_pid = int(pid.read_text())
    try:
        async with provisioner(root, recipe(wheels)) as installer:
            installer.set_desired([DesiredEngine("tiny", "1.0")])
            await wait_state(installer, "failed", "another installation of this version is still running")
            os.kill(orphan_pid, signal.SIGKILL)
            await wait_state(installer, "failed", "tiny-engine==1.0")
    finally:
        with suppress(ProcessLookupError):
            os.kill(orphan_pid, signal.SIGKILL)
