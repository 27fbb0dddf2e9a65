"""Reads the flags of an engine's command as its own parser would, without importing the engine."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

# A key of a YAML file. Nested ones match too, which is harmless, because we look for a few long names.
_CONFIG_KEY = re.compile(r"""(?:^|[{,])\s*["']?([\w.-]+)["']?\s*:[ \t]*["']?([^\s"',#{}]*)""", re.MULTILINE)
_UNSET = ("false", "null", "~")


@dataclass(frozen=True)
class Flag:
    """A flag that the user gave.

    Attributes:
        name: In the form `--kv-transfer-config`, also if it was written with underscores or a dotted key.
        value: The word after it, which for a switch belongs to something else. Empty if there is none.
    """

    name: str
    value: str

    def means(self, name: str) -> bool:
        """Return True if this is the flag `name`, or an abbreviation of it as argparse accepts them."""
        return name.startswith(self.name)


def parse_flags(arguments: Sequence[str]) -> list[Flag]:
    """Return the long flags among a command's arguments."""
    flags = []
    for word, following in zip(arguments, [*arguments[1:], ""], strict=False):
        if word.startswith("--") and word != "--":
            name, equals, value = word[2:].partition("=")
            flags.append(_flag(name, value if equals else following))
    return flags


def parse_config(text: str) -> list[Flag]:
    """Return the flags that the YAML text of an engine's `--config` file sets."""
    pairs = _CONFIG_KEY.findall(re.sub(r"(?m)(^|\s)#.*", "", text))
    return [_flag(name, value) for name, value in pairs if value.lower() not in _UNSET]


def _flag(name: str, value: str) -> Flag:
    return Flag("--" + name.partition(".")[0].replace("_", "-"), value)
