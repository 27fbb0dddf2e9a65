"""Formats pydantic validation errors as one line per problem, with key, value and fix."""

from __future__ import annotations

import difflib
import re
import reprlib
from collections.abc import Collection, Iterable, Iterator

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from controlplane.base.text import printable
from controlplane.base.units import parse_bytes

_TIME = re.compile(r"(\d+)\s*(ms|s|m)", re.IGNORECASE | re.ASCII)
_MILLISECONDS = {"ms": 1, "s": 1000, "m": 60_000}
# Depth is limited because YAML aliases can expand a short file into a huge value.
_SHORT = reprlib.Repr()
_SHORT.maxstring = _SHORT.maxother = 80
_SHORT.maxlevel = 2
_NOT_A_NUMBER = frozenset({"int_type", "int_parsing", "int_from_float"})
_REASONS = {
    "bool_type": "is not true or false; write true or false without quotes",
    "float_parsing": "is not a number; write one without a unit",
    "string_type": "is not text; write it in quotes",
    "list_type": "is not a list; write one entry per line, starting with a dash",
    "model_type": "is not a mapping; write KEY: VALUE lines",
    "model_attributes_type": "is not a mapping; write KEY: VALUE lines",
    "literal_error": "is not allowed; write {expected}",
    "greater_than_equal": "is out of range; write at least {ge}",
    "less_than_equal": "is out of range; write at most {le}",
    "too_long": "has {actual_length} entries; at most {max_length} are possible",
    "too_short": "has {actual_length} entries; write at least {min_length}",
}


class ConfigError(Exception):
    """Invalid configuration.

    Args:
        origin: The file or variable at fault.
        problems: Each as `key: cause; fix`.

    Attributes:
        problems: One line per problem, prefixed with `origin`.
    """

    def __init__(self, origin: str, problems: Collection[str]) -> None:
        self.problems = tuple(f"{origin}: {' '.join(problem.split())}" for problem in problems)
        super().__init__("\n".join(self.problems))


def explain(error: ValidationError, schema: type[BaseModel]) -> Iterator[str]:
    """Describe each validation error of `schema` in one line."""
    for detail in error.errors(include_url=False):
        key = _format_location(detail["loc"])
        kind = detail["type"]
        if kind == "extra_forbidden":
            sections = schema.model_json_schema()["$defs"].values()
            yield f"{key}: {_suggest(str(detail['loc'][-1]), [k for s in sections for k in s['properties']])}"
        elif kind == "missing":
            yield f"{key}: is missing; add it"
        elif kind != "default_factory_not_called":  # a consequence of another error
            # Do not print the value, because the user may have pasted the secret instead of a file name.
            value = "the value" if "secret" in key.lower() else _format_value(detail["input"])
            yield f"{key}: {value} {_reason(detail, key)}"


def first_problem(error: ValidationError) -> str:
    """Describe the first problem of a document that a program wrote, in one short and printable line."""
    first = error.errors()[0]
    reason = first["msg"].removeprefix("Value error, ")
    if first["loc"]:
        reason = f"{'.'.join(map(str, first['loc'])):.60}: {reason}"
    return printable(reason[:260])


def unknown_key(key: str, known: Iterable[str]) -> str:
    """Describe a misspelt key or variable. The message omits the value, which may be a secret."""
    return f"{_format_key(key)}: {_suggest(key, known)}"


def _format_location(loc: tuple[int | str, ...]) -> str:
    """Format a pydantic location, such as `storage_devices[1].traddr`."""
    text = ""
    for part in loc:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            separator = "." if text else ""
            text += separator + _format_key(part)
    return text


def _format_key(key: str) -> str:
    """Quote and truncate a key if it is long or has control characters."""
    return key if key.isprintable() and len(key) <= _SHORT.maxstring else _SHORT.repr(key)


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if value is None:
        return "(no value)"
    return _SHORT.repr(value)


def _suggest(name: str, known: Iterable[str]) -> str:
    if name == "namespace":
        return "this is a client setting; move it to the connector's configuration"
    matches = difflib.get_close_matches(name, list(known), n=1)
    return "is not a setting; " + (f"did you mean {matches[0]}?" if matches else "remove it")


def _reason(detail: ErrorDetails, key: str) -> str:
    kind = detail["type"]
    context = detail.get("ctx", {})
    if kind == "value_error":
        return str(context["error"])
    if kind in _NOT_A_NUMBER:
        return f"is not a whole number; {_number_remedy(key, detail['input'])}"
    template = _REASONS.get(kind, "can't be used; correct it: " + detail["msg"].replace("{", "{{"))
    return template.format_map(context)


def _number_remedy(key: str, value: object) -> str:
    """Suggest a plain integer, converting the value if it has a unit."""
    text = str(value).strip() if isinstance(value, str | int | float) else ""
    if key.endswith(("_size", "memory_limit")):
        example = parse_bytes(text) or 10 * 2**30
        return f"write the size in bytes without a unit or quotes, {example}"
    if key.endswith("_ms"):
        time = _TIME.fullmatch(text)
        example = int(time[1]) * _MILLISECONDS[time[2].lower()] if time else 500
        return f"write milliseconds without a unit or quotes, {example}"
    return "write digits only, without quotes"
