"""MkDocs hook that generates the settings, command-line and Python API reference pages."""

import contextlib
import io
import json
import os
import pkgutil
import re
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, get_args
from unittest import mock

import akv_client
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from controlplane.agent.settings import AgentConfig
from controlplane.base.config.gateway import GatewayConfig
from controlplane.cluster.settings import ClusterSettings

SETTINGS: dict[str, tuple[type[BaseModel], str]] = {
    "cluster": (ClusterSettings, "/etc/adp/awide-cluster/awide-cluster.env"),
    "gateway": (GatewayConfig, "gateway.yaml"),
    "agent": (AgentConfig, "/etc/akv/agent.yaml"),
}
_BOUNDS = {"ge": "≥", "gt": ">", "le": "≤", "lt": "<"}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the generated pages to the site."""
    pyproject = tomllib.loads(Path(config.config_file_path).with_name("pyproject.toml").read_text())
    pages = {f"settings-{name}": _settings_page(name) for name in SETTINGS}
    pages |= {"cli": _cli_page(pyproject["project"]["scripts"]), "python-api": _api_page()}
    for name, lines in pages.items():
        files.append(File.generated(config, f"reference/{name}.md", content="\n".join(lines)))
    return files


def _settings_page(component: str) -> Iterator[str]:
    model, path = SETTINGS[component]
    yield f"# {component.capitalize()} settings\n"
    yield f"Set these keys in `{path}`. See the [{component} guide](../operate/{component}.md).\n"
    yield from describe_settings(model)


def describe_settings(model: type[BaseModel], prefix: str = "") -> Iterator[str]:
    """Yield a Markdown definition for each field of `model` and of the models nested in it.

    Raises:
        PluginError: A field has no description.
    """
    for name, field in model.model_fields.items():
        key = prefix + (field.alias or name)
        if not field.description:
            raise PluginError(f"{model.__name__}.{name} is undocumented: add Field(description=...)")
        yield f"`{key}`\n:   {' '.join([field.description, *_default_and_range(name, field)])}\n"
        for nested in _nested_models(field.annotation):
            yield from describe_settings(nested, f"{key}.*.")


def _default_and_range(name: str, field: FieldInfo) -> Iterator[str]:
    if field.is_required():
        yield "**Required.**"
    elif field.default_factory is None and field.default not in (None, "", [], {}):
        default = field.default if isinstance(field.default, str | Path) else json.dumps(field.default)
        if name.endswith("_socket_mode"):
            default = f"{field.default:04o}"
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


def _cli_page(scripts: dict[str, str]) -> Iterator[str]:
    yield "# Commands\n\nThe `--help` of each Python program. See also the [software card](softcard.md).\n"
    for program, entry_point in sorted(scripts.items()):
        yield from describe_command(pkgutil.resolve_name(entry_point), [program])


def describe_command(main: Callable[[], None], command: list[str]) -> Iterator[str]:
    """Yield a Markdown section with the help of `command`, then one for each subcommand."""
    with (
        mock.patch.object(sys, "argv", [*command, "--help"]),
        mock.patch.dict(os.environ, COLUMNS="90"),
        contextlib.redirect_stdout(io.StringIO()) as output,
        contextlib.suppress(SystemExit),
    ):
        main()
    text = output.getvalue().strip()
    yield f"#{'#' * len(command)} {' '.join(command)}\n\n```text\n{text}\n```\n"
    typer_commands = re.findall(r"(?m)^  ([\w-]+)", text.partition("\nCommands:\n")[2])
    argparse_commands = re.findall(r"(?m)^    ([\w-]+)  ", text.partition("\npositional arguments:\n")[2])
    for subcommand in typer_commands + argparse_commands:
        yield from describe_command(main, [*command, subcommand])


def _api_page() -> Iterator[str]:
    yield "# Python API\n\nEverything exported by `akv_client`. Start with the [client guide](client.md).\n"
    for name in akv_client.__all__:
        yield f"::: akv_client.{name}\n"
