"""Generates the part of the chart's values.schema.json that follows from the settings (`make docs`).

Rules that involve several keys are in the chart's `_validation.tpl`, whose error messages can state the fix.
"""

import json
from pathlib import Path
from typing import Any

import typer
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import core_schema

from akv.cli.commands.serve import serve
from controlplane.base.config.settings import Settings
from controlplane.cluster.settings import ClusterSettings
from controlplane.gateway.config.schema import (
    MAX_MEMORY_TIER_SIZE,
    MAX_WORKERS,
    MIN_MEMORY_TIER_SIZE,
    GatewayConfig,
)
from controlplane.model.max_age import DURATION_PATTERN
from controlplane.model.namespace_names import MAX_NAME_BYTES
from tools.chart_engines import connector_schema

_ROOT = Path(__file__).resolve().parents[1]
SCHEMA_FILE = _ROOT / "deploy/helm/akv/values.schema.json"
_MARKER = '    "generated": {"$comment": "`make docs` writes the rest of this file from the settings."},\n'
_COLUMNS = 110

# Helm's regular expressions have no lookaround, so these patterns are approximate. They must accept every
# value that the gateway accepts, and may accept more.
_OCTET = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_IP = rf"\[?({_OCTET}(\.{_OCTET}){{3}}|([0-9a-fA-F]*:){{2}}[0-9a-fA-F:.]*(%.+)?)\]?"
_HOST = rf"({_IP}|\[?([\w-]+\.)*[\w-]*[a-zA-Z_-][\w-]*\.?\]?)"
_PORT = "0*([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])"
_CORES = r"\s*[0-9]+(-[0-9]+)?\s*"

# The JSON Schema keywords that correspond to each validator function of the settings.
_VALIDATORS: dict[str, JsonSchemaValue] = {
    "_address_or_name": {"pattern": f"^{_HOST}$"},
    "_cluster_uuid": {"pattern": "^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$"},
    "_cores": {"pattern": f"^(auto|{_CORES}(,{_CORES})*)$"},
    "_flag": {"type": ["integer", "boolean"]},
    "_group": {"minimum": 0, "minLength": 1},
    "_hosts": {"pattern": rf"^(\s*{_HOST}(:{_PORT})?\s*(,|$))+$"},
    "_listen": {"pattern": rf"^\s*{_IP}:{_PORT}\s*$"},
    "_memory_tier_size": {
        "anyOf": [
            {"type": "integer", "minimum": MIN_MEMORY_TIER_SIZE, "maximum": MAX_MEMORY_TIER_SIZE},
            {"enum": ["auto", "off", False, 0]},
        ]
    },
    "_octal_mode": {"pattern": "^0o?[0-7]{3}$"},
    "_require_nqn": {"pattern": r"^nqn\.[!-~]{1,219}$"},
    "_require_serial": {"pattern": "^[!-~]{1,20}$"},
    "_secret_name": {"pattern": "^[a-z0-9-]+/[a-z0-9][a-z0-9.-]*$"},
    "_service_id": {"type": ["string", "integer"], "pattern": f"^{_PORT}$", "minimum": 1, "maximum": 65535},
    "_worker_count": {"minimum": 1, "maximum": MAX_WORKERS},
    "absolute_path": {"pattern": "^/"},
    "check_own_name": {"minLength": 1, "maxLength": MAX_NAME_BYTES},
    "ip_address": {"pattern": f"^{_IP}$"},
    "parse_max_age": {"type": ["string", "boolean"], "pattern": f"^(off|{DURATION_PATTERN})$"},
    "socket_path": {"pattern": "^/"},
}


class _Generator(GenerateJsonSchema):
    """A schema generator that also translates validator functions, which pydantic would ignore."""

    def function_after_schema(self, schema: core_schema.AfterValidatorFunctionSchema) -> JsonSchemaValue:
        return super().function_after_schema(schema) | _keywords(schema["function"]["function"].__name__)

    def function_before_schema(self, schema: core_schema.BeforeValidatorFunctionSchema) -> JsonSchemaValue:
        return super().function_before_schema(schema) | _keywords(schema["function"]["function"].__name__)

    def nullable_schema(self, schema: core_schema.NullableSchema) -> JsonSchemaValue:
        """Use a list of types where possible. With `anyOf`, Helm's errors would also suggest writing null."""
        inner = self.generate_inner(schema["schema"])
        if isinstance(inner.get("type"), str) and "enum" not in inner:
            return inner | {"type": [inner["type"], "null"]}
        return super().nullable_schema(schema)


def _keywords(validator: str) -> JsonSchemaValue:
    if validator not in _VALIDATORS:
        raise ValueError(f"the chart cannot check {validator}: add it to tools/chart_schema.py")
    return _VALIDATORS[validator]


def render_schema() -> str:
    """Return values.schema.json with its handwritten part unchanged.

    Raises:
        ValueError: A setting has a validator without an equivalent in JSON Schema.
    """
    config = GatewayConfig.model_json_schema(
        ref_template="#/definitions/{model}", schema_generator=_Generator
    )
    models = config.pop("$defs") | {"GatewayConfig": config}
    definitions = {name: _constraints(model) for name, model in models.items()}
    definitions["GatewayVariables"] = _variables(GatewayConfig)
    definitions["ClusterVariables"] = _variables(ClusterSettings)
    definitions["ConnectorOptions"] = connector_schema()
    definitions["ServeArgument"] = _serve_argument()
    text = SCHEMA_FILE.read_text(encoding="utf-8")
    generated = ",\n".join(_format(name, schema, "    ") for name, schema in definitions.items())
    return text[: text.index(_MARKER)] + _MARKER + generated + "\n  }\n}\n"


def _constraints(schema: JsonSchemaValue) -> JsonSchemaValue:
    """Return `schema` without titles, descriptions and defaults, which the manual documents."""
    documentation = ("title", "description", "default")
    kept = {key: value for key, value in schema.items() if key not in documentation}
    if "properties" in kept:
        kept["properties"] = {name: _constraints(field) for name, field in kept["properties"].items()}
    return kept


def _variables(settings: type[Settings]) -> JsonSchemaValue:
    """Return a schema for a container's `env` that rejects unknown variables with the settings' prefix.

    The daemon would refuse to start with such a variable.
    """
    name = {
        "if": {"pattern": f"^{settings.model_config['env_prefix']}"},
        "then": {"enum": sorted(settings.variables().values())},
    }
    return {"type": "array", "items": {"type": "object", "required": ["name"], "properties": {"name": name}}}


def _serve_argument() -> JsonSchemaValue:
    """Return the schema of one argument of `akv serve`: a known option, or a value."""
    app = typer.Typer(add_completion=False)
    app.command()(serve)
    parameters = typer.main.get_command(app).params
    options = sorted(name for parameter in parameters for name in parameter.opts if name.startswith("--"))
    return {"type": "string", "pattern": f"^([^-]|({'|'.join(options)})(=|$))"}


def _format(key: str, value: Any, indent: str) -> str:
    """Format a member of an object, on one line if it fits."""
    start = f'{indent}"{key}": '
    line = start + json.dumps(value)
    if len(line) < _COLUMNS:
        return line
    if not isinstance(value, dict):
        return start + json.dumps(value, indent=2).replace("\n", f"\n{indent}")
    members = ",\n".join(_format(name, member, f"{indent}  ") for name, member in value.items())
    return f"{start}{{\n{members}\n{indent}}}"
