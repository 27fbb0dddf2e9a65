"""Checked access to the fields of a `config.json`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from akv.cli.sizing.model import UnsupportedModelError

_MAX_DIMENSION = 1 << 24
MAX_LAYERS = 4096
_LANGUAGE_SECTIONS = ("text_config", "llm_config", "language_config", "decoder")

_Meaning = TypeVar("_Meaning")


def section(config: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return the nested object `name`, or an empty dict if the field is missing or not an object."""
    value = config.get(name)
    return value if isinstance(value, dict) else {}


def language_model(config: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of the language model, which a multimodal model nests."""
    config = section(config, "thinker_config") or config
    sections = (section(config, name) for name in _LANGUAGE_SECTIONS)
    return next(filter(None, sections), config)


@dataclass(frozen=True)
class Fields:
    """The fields of one object. Methods raise `UnsupportedModelError` for a missing or invalid value."""

    model_type: str
    values: dict[str, Any]

    def get(self, name: str) -> object:
        return self.values.get(name)

    def number(self, name: str, default: int | None = None, limit: int = _MAX_DIMENSION) -> int:
        """Return an integer from 1 to `limit`, or `default`, if given, for a missing, null or zero field."""
        value = self.get(name)
        if not value and default is not None:
            return default
        if type(value) is not int or not 0 < value <= limit:
            raise self.error(f"config.json needs an integer from 1 to {limit} as {name}, not {value!r}")
        return value

    def sequence(self, name: str) -> list[Any]:
        """Return the entries of a list, or the letters of a string."""
        value = self.get(name)
        if not value or not isinstance(value, list | str):
            raise self.error(f"config.json does not list its {name}")
        return list(value)

    @property
    def depth(self) -> int:
        return self.number("num_hidden_layers", limit=MAX_LAYERS)

    def per_layer(self, name: str, meanings: Mapping[str, _Meaning]) -> list[_Meaning]:
        """Map each entry of the per-layer list `name` through `meanings`.

        Entries beyond the last layer belong to a draft model, and are ignored.
        """
        entries = list(map(str, self.sequence(name)))
        depth = self.number("num_hidden_layers", len(entries))
        if unknown := sorted(set(entries[:depth]) - meanings.keys()):
            raise self.error(f"it has layers of type {', '.join(unknown)} in {name}")
        if len(entries) < depth:
            raise self.error(f"{name} lists only {len(entries)} of its {depth} layers")
        return [meanings[entry] for entry in entries[:depth]]

    def nested(self, name: str) -> Fields:
        return Fields(self.model_type, section(self.values, name))

    def updated(self, values: dict[str, Any]) -> Fields:
        return Fields(self.model_type, self.values | values)

    def aliased(self, **names: str) -> Fields:
        """Give each keyword's field the value of the field that the keyword names, if that field is set."""
        return self.updated({new: self.values[old] for new, old in names.items() if self.get(old)})

    def error(self, cause: str) -> UnsupportedModelError:
        return UnsupportedModelError(self.model_type, cause)
