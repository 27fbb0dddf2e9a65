"""buf and clang-format catch violations with this repository's configuration."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import REPO_ROOT

BIN = Path(sys.executable).parent


def run(directory: Path, program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(BIN / program), *arguments],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.fixture
def protos(tmp_path: Path) -> Path:
    """A copy of buf's settings and of the protos."""
    shutil.copytree(REPO_ROOT / "protos", tmp_path / "protos")
    shutil.copy(REPO_ROOT / "buf.yaml", tmp_path)
    return tmp_path


def change(proto: Path, old: str, new: str) -> None:
    text = proto.read_text()
    assert text.count(old) == 1
    proto.write_text(text.replace(old, new))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("uint64 sequence = 2;", "", "was deleted"),
        ("uint64 sequence = 2;", "string sequence = 2;", "changed type"),
        ("uint64 sequence = 2;", "uint64 sequence = 99;", "was deleted"),
    ],
)
def test_breaking_proto_change_is_rejected(protos: Path, old: str, new: str, message: str) -> None:
    against = ("breaking", "--against", "protos/baseline.json")
    assert run(protos, "buf", *against).returncode == 0
    change(protos / "protos/akv/v1/plan.proto", old, new)
    result = run(protos, "buf", *against)
    assert result.returncode != 0
    assert message in result.stdout


def test_proto_style_violation_is_rejected(protos: Path) -> None:
    assert run(protos, "buf", "lint").returncode == 0
    change(protos / "protos/akv/v1/plan.proto", "uint64 sequence = 2;", "uint64 Sequence = 2;")
    result = run(protos, "buf", "lint")
    assert result.returncode != 0
    assert "lower_snake_case" in result.stdout


@pytest.mark.parametrize(
    ("text", "code"), [("int one() {\n  return 1;\n}\n", 0), ("int one()\n{\n  return 1;\n}\n", 1)]
)
def test_misformatted_cpp_is_rejected(tmp_path: Path, text: str, code: int) -> None:
    shutil.copy(REPO_ROOT / ".clang-format", tmp_path)
    (tmp_path / "one.cpp").write_text(text)
    assert run(tmp_path, "clang-format", "--dry-run", "--Werror", "one.cpp").returncode == code
