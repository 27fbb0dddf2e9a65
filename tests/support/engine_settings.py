"""Checks that we have decided for each of an engine's settings whether it can change the KV.

A classification is a text file. A line such as `[fingerprint]` starts a section, and `#` starts a comment.
Every other word is a setting, except that `Owner:` at the start of a line stands for the prefix "Owner." of
the line's other words. The engine's process can import this module.
"""

from __future__ import annotations

import dataclasses
import typing
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

# The settings in this section must really be read while the fingerprint is computed.
FINGERPRINT = "fingerprint"


def read_classification(file: Path) -> dict[str, list[str]]:
    """Return the settings in each section."""
    sections: dict[str, list[str]] = {}
    section: list[str] = []
    for line in file.read_text().splitlines():
        text = line.partition("#")[0].strip()
        if text.startswith("["):
            section = sections.setdefault(text.strip("[]"), [])
            continue
        owner, _, names = text.rpartition(":")
        section += [f"{owner}.{name}" if owner else name for name in names.split()]
    return sections


def check_classified(file: Path, settings: Iterable[str], read: Iterable[str] | None = None) -> None:
    """Require that a classification has each of an engine's settings exactly once, and no others.

    Args:
        file: The classification.
        settings: All settings of the installed release.
        read: The settings that were read while fingerprints were computed, if that was recorded.
    """
    sections = read_classification(file)
    counts = Counter(name for names in sections.values() for name in names)
    existing = set(settings)
    problems = {
        "Decide whether these can change the KV, and add them": existing - counts.keys(),
        "The engine no longer has these": counts.keys() - existing,
        "These are listed twice": {name for name, count in counts.items() if count > 1},
    }
    if read is not None:
        problems["The fingerprint does not read these"] = set(sections[FINGERPRINT]) - set(read)
    messages = [f"{problem}: {' '.join(sorted(names))}" for problem, names in problems.items() if names]
    assert not messages, "\n".join([f"{file} is out of date", *messages])


def reachable_dataclasses(*roots: Any) -> list[type]:
    """Return the dataclasses among `roots` and, recursively, in the annotations of their fields."""
    found: list[type] = []
    pending = list(roots)
    while pending:
        annotation = pending.pop()
        pending += typing.get_args(annotation)
        if isinstance(annotation, type) and dataclasses.is_dataclass(annotation) and annotation not in found:
            found.append(annotation)
            pending += [field.type for field in dataclasses.fields(annotation)]
    return found


def field_names(classes: Iterable[type]) -> list[str]:
    """Return "Class.field" for every field of some dataclasses."""
    return [f"{cls.__name__}.{field.name}" for cls in classes for field in dataclasses.fields(cls)]


@contextmanager
def record_reads(classes: Iterable[type]) -> Iterator[set[str]]:
    """Yield a set that collects "Class.attribute" for whatever is read from instances of the classes."""
    read: set[str] = set()

    def get_attribute(instance: object, name: str) -> object:
        read.add(f"{type(instance).__name__}.{name}")
        return object.__getattribute__(instance, name)

    with ExitStack() as patches:
        for cls in classes:
            patches.enter_context(patch.object(cls, "__getattribute__", get_attribute))
        yield read
