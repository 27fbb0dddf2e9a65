"""Exports the options, commands, flags and engine releases that the client accepts to the Helm chart.

`make docs` runs the export. Helm can then reject values with which `akv-run` would refuse to start an engine.
"""

import json
import re
from dataclasses import fields
from pathlib import Path
from typing import Any

from akv_client.attach.engines import PYTHON_NAME, SGLANG, VLLM, Conflict, Engine
from akv_client.compat.releases import (
    OVERRIDE_VARIABLE,
    TESTED_RELEASES,
    UNNUMBERED_PATTERN,
    newest_release,
    tested_pattern,
)
from akv_client.connector_options import ConnectorOptions, OffloadOptions

ENGINES_FILE = Path(__file__).resolve().parents[1] / "deploy/helm/akv/files/engines.json"

# `--set` passes a fraction as a string.
_POSITIVE = {
    "type": ["number", "string"],
    "exclusiveMinimum": 0,
    "pattern": r"^([1-9][0-9]*(\.[0-9]+)?|0\.0*[1-9][0-9]*)$",
}
_TEXT = {"type": "string", "minLength": 1}
# Maps the type annotation of an option's field to its JSON Schema and a valid example value.
_TYPES: dict[str, tuple[dict[str, Any], object]] = {
    "bool": ({"type": "boolean"}, True),
    "float": (_POSITIVE, 1.0),
    "int": ({"type": "integer", "minimum": 1}, 1),
    "str": (_TEXT, "a"),
}
_OPTIONS = {
    field.name: _TYPES[str(field.type).removesuffix(" | None")]
    for field in (*fields(ConnectorOptions), *fields(OffloadOptions))
}
_OPTIONS["tenants"] = (
    {"type": ["string", "integer", "array"], "items": {"type": ["string", "integer"]}},
    "a,b",
)


def connector_schema() -> dict[str, Any]:
    """Return the JSON Schema of `engine.connector`, which has the options of both engines."""
    properties = {name: dict(schema) for name, (schema, _) in _OPTIONS.items()}
    for name, schema in properties.items():
        if "minimum" in schema and _accepts(VLLM, name, 0):
            schema["minimum"] = 0
    return {"type": "object", "additionalProperties": False, "properties": properties}


def render_engines() -> str:
    """Return the text of the chart's files/engines.json."""
    engines = {engine.package: _describe(engine) for engine in (VLLM, SGLANG)}
    return json.dumps(engines, indent=2) + "\n"


def _describe(engine: Engine) -> dict[str, Any]:
    """Return an engine's entry of engines.json. Command patterns match the space-separated command line."""
    program = f"{engine.package} ({'|'.join(engine.subcommands)})"
    module = rf"{PYTHON_NAME}( -\S+)* -m ({'|'.join(map(re.escape, engine.modules))})"
    return {
        "title": engine.name,
        "releases": TESTED_RELEASES[engine.name],
        "releasePattern": f"^{tested_pattern(engine.name)}$",
        "newestRelease": newest_release(engine.name),
        "unnumberedPattern": UNNUMBERED_PATTERN,
        "overrideVariable": OVERRIDE_VARIABLE,
        "command": rf"^(\S*/)?({program}|{module})( |$)",
        "options": [name for name, (_, value) in _OPTIONS.items() if _accepts(engine, name, value)],
        "replaced": [_describe_conflict(conflict) for conflict in engine.replaced],
        "conflicts": [_describe_conflict(conflict) for conflict in engine.conflicts],
    }


def _describe_conflict(conflict: Conflict) -> dict[str, str]:
    name = conflict.flag.removeprefix("--").replace("-", "[-_]")
    value = "([=. ]|$)" if conflict.value == ".*" else f"[= ]({conflict.value})( |$)"
    return {"flag": conflict.flag, "pattern": f" --{name}{value}", "fix": conflict.fix}


def _accepts(engine: Engine, name: str, value: object) -> bool:
    try:
        engine.check_options({name: value})
    except ValueError:
        return False
    return True
