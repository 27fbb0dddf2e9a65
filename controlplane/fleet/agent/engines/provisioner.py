"""Installs the desired engines one at a time and reports progress.

Any step may be interrupted. Downloads are reused, and an environment without a manifest is rebuilt.
"""

from __future__ import annotations

import asyncio
import lzma
import os
import shutil
import sys
import time
import zipfile
import zlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from akv.v1 import agent_pb2
from controlplane.base.backoff import Backoff
from controlplane.base.files import claim_directory, try_lock
from controlplane.base.logging import get_logger
from controlplane.base.tasks import wait_for_event
from controlplane.fleet.agent.engines.environment import (
    DesiredEngine,
    Environment,
    VerificationError,
    list_installed,
    verify,
)
from controlplane.fleet.agent.engines.recipes import EngineRecipe, Variant
from controlplane.fleet.agent.shards.spec_builder import InstalledEngine, version_key
from controlplane.fleet.agent.tasks import StepError, run_step

STEP_SECONDS = 4 * 3600.0
SHORT_STEP_SECONDS = 600.0
FIRST_RETRY, LONGEST_RETRY = 60.0, 3600.0
DETAIL_CHARACTERS, HEAD_CHARACTERS = 400, 60
_RETIRED_PREFIX = ".removed-"

RunStep = Callable[..., Awaitable[list[str]]]

# zipfile raises any of these, depending on which part of an archive is corrupt.
_ZIP_ERRORS = (zipfile.BadZipFile, zlib.error, lzma.LZMAError, EOFError, OSError, RuntimeError, ValueError)

log = get_logger("engines")


class Provisioner:
    """Installs the engines that the leader requests, and removes old versions.

    Args:
        root: Directory for virtual environments.
        recipes: Installable engines by name.
        on_change: Called when `states` or `installed` changes.
        in_use: Returns the (engine, version) pairs that shards use. These versions are never removed.
        has_cuda: Returns True if the node has a CUDA GPU, which makes `cuda` the default variant.
        retry: Backoff after a failed installation.
        kept_versions: Number of unused old versions to keep per engine.
    """

    def __init__(
        self,
        root: Path,
        recipes: dict[str, EngineRecipe],
        on_change: Callable[[], None],
        in_use: Callable[[], Iterable[tuple[str, str]]] = tuple,
        *,
        has_cuda: Callable[[], bool] = lambda: False,
        retry: Backoff | None = None,
        kept_versions: int = 2,
    ) -> None:
        self._root = root
        self._recipes = recipes
        self._on_change = on_change
        self._in_use = in_use
        self._has_cuda = has_cuda
        self._retry = retry or Backoff(FIRST_RETRY, LONGEST_RETRY)
        self._kept_versions = kept_versions
        self._desired: dict[str, DesiredEngine] = {}
        self._states: dict[str, agent_pb2.EngineInstall] = {}
        self._wake = asyncio.Event()
        self.installed: dict[str, dict[str, InstalledEngine]] = {}

    @property
    def states(self) -> list[agent_pb2.EngineInstall]:
        """Installation status of each desired engine, sorted by name."""
        return [self._states[name] for name in sorted(self._states)]

    def versions(self) -> dict[str, str]:
        """Return one version per installed engine: the desired version if present, otherwise the newest."""
        engines = {}
        for name, versions in self.installed.items():
            desired = self._desired.get(name)
            engines[name] = (
                desired.version if desired and desired.version in versions else max(versions, key=version_key)
            )
        return engines

    def set_desired(self, engines: Iterable[DesiredEngine]) -> None:
        """Replace the list of desired engines.

        An engine that is no longer listed stays installed. If its installation failed, it is not retried.
        """
        listed = {desired.engine: desired for desired in engines}
        for name in [name for name, status in self._states.items() if status.state != "installed"]:
            if name not in listed:
                del self._desired[name], self._states[name]
                self._on_change()
        for desired in listed.values():
            if self._desired.get(desired.engine) != desired:
                self._desired[desired.engine] = desired
                self._set_state(desired, "wanted")
        self._retry.reset()
        self._wake.set()

    async def run(self) -> None:
        """Install until cancelled. Failures are retried with backoff, or at once after `set_desired`."""
        self._rescan()
        while True:
            self._wake.clear()
            failed = [
                desired
                for desired in list(self._desired.values())
                if not await self._ensure_installed(desired)
            ]
            await wait_for_event(self._wake, self._retry.next() if failed else None)

    async def _ensure_installed(self, desired: DesiredEngine) -> bool:
        """Install one engine if needed. Return False if the installation should be retried."""
        recipe = self._recipes.get(desired.engine)
        variant = (
            recipe.select_variant(desired.variant, has_cuda=self._has_cuda()) if recipe is not None else ""
        )
        problem = desired.problem() or _unsupported_reason(recipe, desired, variant)
        if recipe is None or variant is None or problem:
            self._set_state(desired, "unsupported", problem or "")
            return True
        desired = replace(desired, variant=variant)
        environment = Environment(self._root, desired)
        try:
            claim_directory(self._root, "engines_dir", 0o755)
            if not environment.is_complete():
                await self._install(recipe, environment)
        except (StepError, VerificationError, OSError) as error:
            self._set_state(desired, "failed", str(error))
            return False
        self._retire_old_versions(desired.engine)
        self._rescan()
        await asyncio.to_thread(_delete_retired, environment.path.parent)
        self._set_state(desired, "installed")
        return True

    async def _install(self, recipe: EngineRecipe, environment: Environment) -> None:
        environment.path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        lock = try_lock(environment.lock)
        if lock is None:
            raise StepError("another installation of this version is still running")
        try:
            # pip keeps running if the agent is killed. pip inherits the lock, so that a restarted agent
            # cannot install into the same directory concurrently.
            await self._run_steps(recipe, environment, partial(run_step, inherit=(lock,)))
        finally:
            os.close(lock)

    async def _run_steps(self, recipe: EngineRecipe, environment: Environment, run: RunStep) -> None:
        desired, pip = environment.desired, _pip_for(environment)
        requirement = self._requirement(recipe, environment)
        variant = recipe.variants.get(desired.variant, Variant())
        self._set_state(desired, "downloading", "creating the environment")
        await run((*_make_venv(recipe), "--clear", environment.path), seconds=SHORT_STEP_SECONDS)
        await asyncio.to_thread(_delete_corrupt_wheels, environment.wheels)
        extra_arguments = (*recipe.pip_arguments, *variant.pip_arguments)
        local = ("--find-links", environment.wheels)
        # The installation below runs with --no-index, so it cannot fetch build dependencies. `pip wheel`
        # builds source distributions now, which `pip download` would not do.
        await run(
            (*pip, "wheel", "--wheel-dir", environment.wheels, *local, *extra_arguments, *requirement),
            seconds=STEP_SECONDS,
            progress=lambda line: self._set_state(desired, "downloading", line),
            environment=variant.environment,
        )
        self._set_state(desired, "installing")
        await run(
            (*pip, "install", "--no-index", *local, *requirement),
            seconds=STEP_SECONDS,
            progress=lambda line: self._set_state(desired, "installing", line),
        )
        self._set_state(desired, "verifying")
        packages = await asyncio.to_thread(verify, environment, recipe.package)
        await run(recipe.expand(recipe.probe, desired.version, environment.path), seconds=SHORT_STEP_SECONDS)
        await asyncio.to_thread(environment.finish, packages)
        await asyncio.to_thread(shutil.rmtree, environment.wheels, ignore_errors=True)

    def _requirement(self, recipe: EngineRecipe, environment: Environment) -> tuple[str, ...]:
        if recipe.requirements:
            file = recipe.expand((recipe.requirements,), environment.desired.version, environment.path)[0]
            return ("--require-hashes", "--only-binary", ":all:", "--requirement", file)
        return recipe.expand((recipe.requirement,), environment.desired.version, environment.path)

    def _retire_old_versions(self, engine: str) -> None:
        """Mark unused versions beyond `kept_versions` for `_delete_retired`, by renaming them."""
        keep = {desired.folder for desired in self._desired.values() if desired.engine == engine}
        keep |= {version for name, version in self._in_use() if name == engine}
        others = [
            path
            for path in (self._root / engine).iterdir()
            if path.is_dir() and not path.name.startswith(".") and path.name.partition("~")[0] not in keep
        ]
        others = [path for path in others if path.name not in keep]
        others.sort(key=lambda path: path.stat().st_mtime)
        for path in others[: max(0, len(others) - self._kept_versions)]:
            log.info("Old engine removed", engine=engine, version=path.name)
            os.rename(path, path.with_name(f"{_RETIRED_PREFIX}{time.time_ns()}-{path.name}"))

    def _rescan(self) -> None:
        engines = list_installed(self._root, self._recipes)
        if engines != self.installed:
            self.installed = engines
            self._on_change()

    def _set_state(self, desired: DesiredEngine, state: str, detail: str = "") -> None:
        status = agent_pb2.EngineInstall(
            engine=desired.engine,
            version=desired.version,
            variant=desired.variant,
            state=state,
            detail=_truncate(detail),
        )
        old = self._states.get(desired.engine)
        if status == old or desired.engine not in self._desired:
            return
        if old is None or old.state != state:
            log.info(
                "Engine state changed",
                engine=desired.engine,
                version=desired.version,
                state=state,
                detail=status.detail,
            )
        self._states[desired.engine] = status
        self._on_change()


def _truncate(detail: str) -> str:
    """Cut the middle of a long message, keeping the command at its start and pip's error at its end."""
    if len(detail) <= DETAIL_CHARACTERS:
        return detail
    head = detail[:HEAD_CHARACTERS]
    return f"{head} … {detail[len(head) + 3 - DETAIL_CHARACTERS :]}"


def _delete_retired(folder: Path) -> None:
    """Delete the versions that `_retire_old_versions` renamed. The call blocks, so run it in a thread."""
    for path in folder.glob(f"{_RETIRED_PREFIX}*"):
        shutil.rmtree(path, ignore_errors=True)


def _make_venv(recipe: EngineRecipe) -> tuple[str, ...]:
    """Build the venv command. Skip the slow pip bootstrap if the agent's own pip is available."""
    return (recipe.select_python(), "-m", "venv", *(["--without-pip"] if find_spec("pip") else []))


def _pip_for(environment: Environment) -> tuple[str | Path, ...]:
    if find_spec("pip"):
        return (sys.executable, "-m", "pip", "--python", environment.python)
    return (environment.python, "-m", "pip")


def _unsupported_reason(
    recipe: EngineRecipe | None, desired: DesiredEngine, variant: str | None
) -> str | None:
    if recipe is None:
        return "unknown engine; define it under `engines` in agent.yaml"
    if variant is None:
        available = ", ".join(sorted(recipe.variants))
        return f"the engine can't be installed here as {desired.variant or 'cpu'}, only as {available}"
    return None


def _delete_corrupt_wheels(wheels: Path) -> None:
    """Delete wheels that an interrupted download or a power loss left corrupt."""
    wheels.mkdir(exist_ok=True)
    for path in wheels.iterdir():
        if not _is_valid_archive(path):
            path.unlink(missing_ok=True)


def _is_valid_archive(path: Path) -> bool:
    try:
        with zipfile.ZipFile(path) as archive:
            return archive.testzip() is None
    except _ZIP_ERRORS:
        return False
