"""Reads the flags of an engine's command as its own parser would, without importing the engine."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Flag:
    """A flag that the user gave.

    Attributes:
        name: The normalized name, such as `--kv-transfer-config`, without underscores or dotted keys.
        value: The text after `=`, or else the next word, or "" if there is none. For a flag that takes no
            value, this word is unrelated to the flag.
        keys: The dotted keys after the name.
        words: The positions of the flag and its value in the command. Empty for a flag of a `--config` file.
    """

    name: str
    value: str
    keys: tuple[str, ...] = ()
    words: range = range(0)

    def means(self, name: str) -> bool:
        """Return True if this is the flag `name`, or an abbreviation of it as argparse accepts them."""
        # Keys in a `--config` file are not treated as abbreviations.
        return name.startswith(self.name) if self.words else name == self.name


def parse_flags(command: Sequence[str], config: Mapping[str, Any] | None = None) -> list[Flag]:
    """Return the long flags from `config`, followed by those from `command`. Later flags take precedence."""
    flags = [
        _flag(str(name), value if isinstance(value, str) else json.dumps(value), range(0))
        for name, value in (config or {}).items()
        if value is not None and value is not False
    ]
    for position, word in enumerate(command):
        if word.startswith("--") and word != "--":
            name, equals, value = word[2:].partition("=")
            if not equals:
                value = "".join(command[position + 1 : position + 2])
            flags.append(_flag(name, value, range(position, position + (1 if equals else 2))))
    return flags


def find_flag(flags: Sequence[Flag], name: str) -> Flag | None:
    """Return the last occurrence of a flag, which is the one that takes effect, or None if it is absent."""
    return next((flag for flag in reversed(flags) if flag.means(name)), None)


def json_value(flags: Sequence[Flag], name: str) -> dict[str, Any]:
    """Return the parsed value of one of vLLM's JSON flags, or an empty dict if the flag is absent.

    If the flag occurs in dotted form (`--flag.key value`), only the dotted occurrences are used.

    Raises:
        ValueError: The value is not a JSON object.
    """
    if dotted := [flag for flag in flags if flag.means(name) and flag.keys]:
        merged: dict[str, Any] = {}
        for part in dotted:
            try:
                _set_dotted(merged, part)
            except (ValueError, RecursionError) as error:
                raise ValueError(f"{'.'.join((name, *part.keys))} is not valid JSON: {error}") from None
        return merged
    flag = find_flag(flags, name)
    if flag is None or flag.value == "None":
        return {}
    try:
        value = json.loads(flag.value)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{name} must be a JSON object: {error}") from None
    if not isinstance(value, dict):
        raise ValueError(f"{name} must be a JSON object")  # noqa: TRY004 - the user's input
    return value


def _flag(dotted_name: str, value: str, words: range) -> Flag:
    name, *keys = dotted_name.split(".")
    return Flag("--" + name.replace("_", "-"), value, tuple(keys), words)


def _set_dotted(target: dict[str, Any], flag: Flag) -> None:
    *parents, key = flag.keys
    for parent in parents:
        if not isinstance(target.get(parent), dict):
            target[parent] = {}
        target = target[parent]
    value = flag.value.split(",") if key.endswith("+") else _parse_scalar(flag.value)
    key = key.removesuffix("+")
    if isinstance(value, list) and isinstance(target.get(key), list):
        value = target[key] + value
    elif isinstance(value, dict) and isinstance(target.get(key), dict):
        value = target[key] | value
    target[key] = value


def _parse_scalar(text: str) -> Any:
    """Parse JSON, or a size in which `g` is 10^9 and `G` is 2^30. Anything else is a string.

    Raises:
        ValueError: The text starts as an object or a list of objects, but is malformed.
    """
    if size := re.fullmatch(r"(\d+(?:\.\d+)?)([kmgtKMGT])", text):
        base = 1024 if size[2].isupper() else 1000
        return int(float(size[1]) * base ** ("kmgt".index(size[2].lower()) + 1))
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        if re.match(r"[\s\[]*\{", text):
            raise
        return text
