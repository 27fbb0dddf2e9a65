"""The page of settings, from the descriptions of the pydantic fields."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from controlplane.cluster.settings import ClusterSettings
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.gateway.config.schema import GatewayConfig

SETTINGS: dict[str, tuple[type[BaseModel], str]] = {
    "cluster": (ClusterSettings, "/etc/adp/awide-cluster/awide-cluster.env"),
    "gateway": (GatewayConfig, "gateway.yaml"),
    "agent": (AgentConfig, "/etc/akv/agent.yaml"),
}
_GUIDES = {
    "cluster": "../cluster/operate.md#change-a-setting",
    "gateway": "../guide/service.md#change-a-setting",
    "agent": "../fleet.md#run-the-node-agent",
}
_BOUNDS = {"ge": "≥", "gt": ">", "le": "≤", "lt": "<"}


def page() -> Iterator[str]:
    yield "# Settings\n"
    yield (
        "Look up a setting of the [cluster service](#cluster-settings), a [gateway](#gateway-settings) or a\n"
        "[node agent](#agent-settings). To check a file after editing it:\n"
    )
    yield (
        "```sh\nawide-cluster --validate-config\nakv-dataplane --validate-config gateway.yaml\n"
        "akv-agent --validate-config /etc/akv/agent.yaml\n```\n"
    )
    for component, (model, path) in SETTINGS.items():
        yield f"## {component.capitalize()} settings\n"
        yield f"Set these keys in `{path}`. See the [{component} guide]({_GUIDES[component]}).\n"
        yield "\n".join(describe_settings(model)) + "\n"


def describe_settings(model: type[BaseModel], prefix: str = "") -> Iterator[str]:
    """Yield a Markdown list item for each field of `model` and of the models nested in it.

    Raises:
        ValueError: A field has no description.
    """
    for name, field in model.model_fields.items():
        key = prefix + (field.alias or name)
        if not field.description:
            raise ValueError(f"{model.__name__}.{name} is undocumented: add Field(description=...)")
        yield f"- **`{key}`**: {' '.join([field.description, *_default_and_range(field)])}"
        for nested in _nested_models(field.annotation):
            yield from describe_settings(nested, f"{key}.*.")


def _default_and_range(field: FieldInfo) -> Iterator[str]:
    if field.is_required():
        yield "**Required.**"
    elif field.default_factory is None and field.default not in (None, "", [], {}):
        default = field.default if isinstance(field.default, str | Path) else json.dumps(field.default)
        yield f"Default: `{default}`."
    bounds = [
        f"{sign} {getattr(constraint, bound)}"
        for constraint in field.metadata
        for bound, sign in _BOUNDS.items()
        if hasattr(constraint, bound)
    ]
    if bounds:
        yield f"Range: {', '.join(bounds)}."


def _nested_models(annotation: Any) -> Iterator[type[BaseModel]]:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in get_args(annotation):
        yield from _nested_models(argument)
