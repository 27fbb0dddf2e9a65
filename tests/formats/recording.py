"""Types and helpers for the recordings of all formats."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.paths import REPO_ROOT

RECORDED = REPO_ROOT / "tests/formats/recorded"

Recording = dict[str, Any]

_DEFINITION = re.compile(r"^(?:inline constexpr|enum class) [^;]*;|^struct .*?^\};", re.MULTILINE | re.DOTALL)
# The name of a struct, or one of its fields.
_STRUCT_LINE = re.compile(r"^struct \w+|^  \w[\w:<>, ]* \w+(?:\[\w+\])?(?:\{.*\}| = .*)?;", re.MULTILINE)


@dataclass(frozen=True)
class Format:
    """A format that programs of different releases share.

    Attributes:
        version: Its version in the present sources.
        how_to_raise: Completes "raise ..." in the message of a failed test.
        record: Observes the present programs, in an empty folder. The result under the key `exact` is the
            same in every run.
        sample: Returns further entries for a new recording, which take too long to make in every test run.
    """

    name: str
    version: str
    how_to_raise: str
    record: Callable[[Path], Recording]
    sample: Callable[[], Recording] = dict

    @property
    def file(self) -> Path:
        return RECORDED / f"{self.name}-{self.version}.json"

    @property
    def advice(self) -> str:
        return (
            f"the format '{self.name}' differs from {self.file.name}: undo the change, or raise "
            f"{self.how_to_raise} and run `python -m tests.formats`"
        )

    def files(self) -> list[Path]:
        """Return the recordings of all versions."""
        return sorted(RECORDED.glob(f"{self.name}-*.json"))


def load(file: Path) -> Recording:
    recording: Recording = json.loads(file.read_text(encoding="utf-8"))
    return recording


def without_prose(node: Any, *, is_fields: bool = False) -> Any:
    """Return a JSON schema without its titles and descriptions."""
    if isinstance(node, list):
        return [without_prose(item) for item in node]
    if not isinstance(node, dict):
        return node
    return {
        key: without_prose(value, is_fields=key == "properties" and not is_fields)
        for key, value in node.items()
        if is_fields or key not in {"title", "description"}
    }


def constant(header: str, name: str) -> str:
    """Return the number that a C++ header gives a constant."""
    [number] = re.findall(rf"constexpr \S+ {name} = (\d+);", (REPO_ROOT / header).read_text(encoding="utf-8"))
    return str(number)


def declarations(header: str) -> list[str]:
    """Return the constants, enums and fields of a C++ header.

    They show an addition that no recorded traffic or file uses yet, such as a new opcode.
    """
    code = re.sub(r" *//.*", "", (REPO_ROOT / header).read_text(encoding="utf-8"))
    found: list[str] = []
    for definition in _DEFINITION.findall(code):
        found += _STRUCT_LINE.findall(definition) if definition.startswith("struct") else [definition]
    return [" ".join(text.split()) for text in found]
