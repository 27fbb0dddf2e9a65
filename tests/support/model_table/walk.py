"""Finds the result of every architecture. A walk resumes from the steps that an earlier walk completed."""

from __future__ import annotations

import hashlib
import pickle
import shutil
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from pathlib import Path
from typing import Generic, TypeVar

from bench.vllm.server import ENGINE_PYTHON
from tests.support.model_table.architectures import FILE, Architecture, read_architectures
from tests.support.model_table.checker import Checker
from tests.support.model_table.results import (
    Cache,
    LayoutChecked,
    LayoutCheckError,
    NotBuilt,
    Refused,
    Result,
)
from tests.support.paths import REPO_ROOT

DIRECTORY = REPO_ROOT / "build/models"
"""Holds the completed steps and the engines' logs."""
_SOURCES = ("bench/vllm/emulated", "tests/support/model_table", "tests/support/vllm_planner")
_JOBS = 2  # The card must hold the blocks of all concurrent runs.
_Outcome = TypeVar("_Outcome")


def walk(checker: Checker) -> dict[Architecture, Result]:
    """Return the result of each generative architecture of vLLM.

    Raises:
        LayoutCheckError: Some architectures have no entry, build the wrong class, cannot be built, or are
            not restored correctly.
    """
    architectures = read_architectures()
    check_complete(architectures, checker.generative_architectures())
    check_inner_classes(architectures, checker.inner_architectures())
    saved = _prepare_directory()
    buildable = [each for each in architectures.values() if not each.not_built]
    surveys, failures = _Step("build", checker.survey, saved).run_all(buildable)
    caches = {each: survey for each, survey in surveys.items() if isinstance(survey, Cache)}
    runs = choose_runs(caches)
    run = _Step("run", lambda each: checker.run(each, caches[each]), saved)
    failures += run.run_all(list(runs.values()))[1]
    if failures:
        raise LayoutCheckError("\n".join([f"{len(failures)} failures; see {checker.directory}", *failures]))
    return {each: _result(each, surveys.get(each), runs) for each in architectures.values()}


def check_complete(listed: Iterable[str], registered: set[str]) -> None:
    """Raise LayoutCheckError unless the architectures with an entry are exactly those of vLLM's registry."""
    missing = sorted(registered.difference(listed))
    unknown = sorted(set(listed) - registered)
    if missing or unknown:
        raise LayoutCheckError(f"{FILE} differs from vLLM's registry: add {missing}, and remove {unknown}")


def check_inner_classes(architectures: Mapping[str, Architecture], inner: set[str]) -> None:
    """Raise LayoutCheckError if an entry builds an inner class alone, unless it says that checkpoints do too.

    vLLM configures and refuses a model by its outer class, so the inner class alone shows neither.
    """
    entries = (each for name, each in architectures.items() if name in inner)
    alone = [each.name for each in entries if not (each.inside or each.standalone or each.not_built)]
    if alone:
        raise LayoutCheckError(f"vLLM builds {alone} inside other classes; add `inside` or `standalone`")


def choose_runs(caches: Mapping[Architecture, Cache]) -> dict[str, Architecture]:
    """Choose an architecture for each identity of a cache.

    The best choice needs no stand-in, and is well known, as suggested by the number of its models.
    """

    def preference(each: Architecture) -> tuple[bool, bool, int, str]:
        return bool(each.like), each.text_only or bool(each.inside), -each.models.count(","), each.name

    runs: dict[str, Architecture] = {}
    for each in sorted(caches, key=preference):
        runs.setdefault(caches[each].identity, each)
    return runs


def _result(each: Architecture, survey: Cache | Refused | None, runs: Mapping[str, Architecture]) -> Result:
    if isinstance(survey, Cache):
        return LayoutChecked(survey.kinds, runs[survey.identity].name)
    return survey or NotBuilt(str(each.not_built))


def _prepare_directory() -> Path:
    """Return the directory for the steps of the current code, and delete the steps of other code."""
    [packages] = ENGINE_PYTHON.parents[1].glob("lib/python*/site-packages")
    files = [file for folder in _SOURCES for file in (REPO_ROOT / folder).glob("*.py")]
    files += [*(packages / "akv_client").rglob("*.py"), *packages.glob("*.dist-info/METADATA")]
    digest = hashlib.sha256()
    for file in sorted(files):
        digest.update(file.read_bytes())
    directory = DIRECTORY / "steps" / digest.hexdigest()
    if not directory.exists():
        shutil.rmtree(directory.parent, ignore_errors=True)
        directory.mkdir(parents=True)
    return directory


class _Step(Generic[_Outcome]):
    """Applies a function to architectures, and saves each successful outcome in `directory`."""

    def __init__(self, name: str, function: Callable[[Architecture], _Outcome], directory: Path) -> None:
        self._name = name
        self._function = function
        self._directory = directory

    def run_all(
        self, architectures: Sequence[Architecture]
    ) -> tuple[dict[Architecture, _Outcome], list[str]]:
        """Return the outcomes, and a description of each failure. Print a line for each architecture."""
        outcomes = {}
        failures = []
        with ExitStack() as stack:
            pool = ThreadPoolExecutor(_JOBS)
            stack.callback(pool.shutdown, cancel_futures=True)
            futures = {pool.submit(self._run, each): each for each in architectures}
            for number, future in enumerate(as_completed(futures), start=1):
                each = futures[future]
                if error := future.exception():
                    failures.append(f"{each.name}: {''.join(traceback.format_exception_only(error))}")
                else:
                    outcomes[each] = future.result()
                status = f"FAILED: {error}" if error else "ok"
                print(f"{self._name} {number}/{len(futures)} {each.name}: {status}", flush=True)
        return outcomes, failures

    def _run(self, architecture: Architecture) -> _Outcome:
        file = self._directory / hashlib.sha256(repr((self._name, architecture)).encode()).hexdigest()
        if not file.exists():
            partial = file.with_suffix(".new")
            partial.write_bytes(pickle.dumps(self._function(architecture)))
            partial.rename(file)
        outcome: _Outcome = pickle.loads(file.read_bytes())
        return outcome
