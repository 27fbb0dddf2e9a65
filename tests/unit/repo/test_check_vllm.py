"""The release check, on a miniature connector and two releases of a miniature vLLM."""

from pathlib import Path

import pytest

from tools.check_vllm import Release, diff_methods, find_incompatibilities

CONNECTOR = """
from typing_extensions import override
from vllm import Scheduler
from vllm.moved import Worker
from vllm.scheduler import helper

class Ours(Scheduler):
    @override
    def lookup(self, key: bytes) -> int:
        return len(self._jobs)

    @override
    def reset(self) -> None: ...

    @override
    def finish(self) -> None: ...

    def drain(self) -> int:
        return "wrong in both releases"
"""
OLD_SCHEDULER = """
def helper() -> None: ...

class Base:
    def __init__(self) -> None:
        self._jobs: list[int] = []

    def finish(self) -> None:
        print("finished")

class Scheduler(Base):
    def lookup(self, key: bytes) -> int: ...
    def reset(self) -> None: ...
"""
NEW_SCHEDULER = """
class Base: ...

class Scheduler(Base):
    def lookup(self, key: bytes, probe: bool) -> int: ...
    def drain(self) -> int: ...

    def finish(self) -> None:
        print('finished')  # Only moved and reformatted.
"""
RUNNER = "class GPUModelRunner:\n def execute_model(self):\n  self.{}()\n  self.{}()"

Port = tuple[list[Path], Release, Release]


def write_release(directory: Path, runner: str, **modules: str) -> Release:
    modules |= {"__init__": "from vllm.scheduler import Scheduler", "v1/worker/gpu/model_runner": runner}
    for name, source in modules.items():
        file = directory / f"vllm/{name}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(source)
    return Release(directory)


@pytest.fixture
def port(tmp_path: Path) -> Port:
    connector = tmp_path / "connector.py"
    connector.write_text(CONNECTOR)
    old = write_release(
        tmp_path / "old", RUNNER.format("zero", "bind"), scheduler=OLD_SCHEDULER, moved="class Worker: ..."
    )
    new = write_release(tmp_path / "new", RUNNER.format("bind", "zero"), scheduler=NEW_SCHEDULER)
    return [connector], old, new


def test_each_changed_import_override_and_attribute_is_named_once(port: Port) -> None:
    errors = find_incompatibilities(*port)
    names = ["vllm.moved", "helper", "lookup", "_jobs", "reset", "drain"]
    assert len(errors) == len(names), errors
    for name in names:
        assert any(f'"{name}"' in error for error in errors), name


def test_changes_to_overridden_methods_and_to_the_step_order_are_shown(port: Port) -> None:
    diffs = diff_methods(*port)
    assert "+    self.bind()" in diffs.pop("vllm.v1.worker.gpu.model_runner.GPUModelRunner.execute_model")
    assert diffs.keys() == {"vllm.Scheduler.lookup", "vllm.Scheduler.reset", "vllm.Scheduler.drain"}


def test_source_that_mypy_cannot_read_does_not_pass(port: Port) -> None:
    files, old, _ = port
    (old.directory / "vllm/scheduler.py").write_text("class")
    with pytest.raises(RuntimeError, match="mypy failed"):
        old.type_errors(files)
