"""Overrides of top-level settings by `AKV_CONFIG_<KEY>` environment variables."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from typing import Any, get_args, get_origin

from pydantic import BaseModel

from controlplane.base.config.errors import ConfigError
from controlplane.base.config.strict_yaml import YamlError, parse_value

# Kubernetes itself sets AKV_PORT or AKV_GATEWAY_PORT next to a Service named akv or akv-gateway.
PREFIX = "AKV_CONFIG_"


def apply_overrides(document: Mapping[str, Any], schema: type[BaseModel]) -> dict[str, Any]:
    """Return `document` with the overrides applied.

    Text settings are taken literally and others are parsed as YAML. An empty value restores the default.

    Raises:
        ConfigError: A value is not valid YAML.
    """
    merged = dict(document)
    for key, text in _overrides().items():
        field = schema.model_fields.get(key)
        if not text:
            merged.pop(key, None)
        elif field is None or _accepts_text(field.annotation):
            merged[key] = text
        else:
            try:
                merged[key] = parse_value(os.fsencode(text))
            except YamlError as error:
                raise ConfigError(PREFIX + key.upper(), [str(error)]) from error
    return merged


def name_overrides(problems: Iterable[str]) -> list[str]:
    """Add the variable's name to each problem that begins with an overridden key."""
    overrides = _overrides()
    keyed = ((re.split(r"\W", problem, maxsplit=1)[0], problem) for problem in problems)
    return [f"{text} (set by {PREFIX}{key.upper()})" if key in overrides else text for key, text in keyed]


def _overrides() -> dict[str, str]:
    return {
        name.removeprefix(PREFIX).lower(): text
        for name, text in os.environ.items()
        if name.startswith(PREFIX)
    }


def _accepts_text(annotation: object) -> bool:
    """Look for `str` or a string literal through unions and `Annotated`."""
    if annotation is str or isinstance(annotation, str):
        return True
    return get_origin(annotation) not in (list, dict) and any(map(_accepts_text, get_args(annotation)))
