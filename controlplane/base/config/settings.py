"""Base class and loader of every daemon's settings. Environment variables override the file."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, ValidationError
from pydantic_settings import (
    BaseSettings,
    EnvSettingsSource,
    PydanticBaseSettingsSource,
    SettingsConfigDict,
    SettingsError,
)

from controlplane.base.config.errors import ConfigError, explain, unknown_key
from controlplane.base.config.strict_yaml import YamlError, load_mapping


class Section(BaseModel):
    """A mapping nested in the settings."""

    model_config = ConfigDict(strict=True, extra="forbid", frozen=True)


class Settings(BaseSettings):
    """Settings of a daemon.

    If a field has an alias, the alias is both the key in the file and the environment variable. Otherwise the
    key is the field's name, and the variable is `env_prefix` plus the name in upper case.
    """

    model_config = SettingsConfigDict(strict=True, frozen=True, validate_default=False)

    @classmethod
    def settings_customise_sources(  # type: ignore[override]  # the sources are passed by keyword
        cls, _: type[BaseSettings], init_settings: PydanticBaseSettingsSource, **_others: object
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Keep the constructor from reading `os.environ`, since `load` is given the environment."""
        return (init_settings,)

    @classmethod
    def load(cls, origin: str, document: Mapping[str, Any], environment: Mapping[str, str]) -> Self:
        """Override a file's values with the environment and validate the result.

        Args:
            origin: Name of the file, for error messages.
            document: Contents of the file.
            environment: The environment variables. An empty variable restores the setting's default. Lists
                and mappings are written as JSON.

        Raises:
            ConfigError: A key or variable is unknown, or a value is invalid. Lists one problem per line.
        """
        variables = cls.variables()
        given = {
            name: text
            for name, text in environment.items()
            if name in variables.values() or name.startswith(cls.model_config["env_prefix"])
        }
        unknown = [unknown_key(key, variables) for key in document if key not in variables]
        unknown += [unknown_key(name, variables.values()) for name in given if name not in variables.values()]
        values = {key: document[key] for key in variables if key in document and variables[key] not in given}
        try:
            settings = cls(**values, **cls._parse_variables(given))
        except ValidationError as error:
            problems = [*explain(error, cls), *unknown]
        else:
            problems = unknown or list(settings.problems())
        if problems:
            raise ConfigError(origin, cls.name_variables(problems, given))
        return settings

    @classmethod
    def load_yaml(cls, path: Path, environment: Mapping[str, str]) -> Self:
        """Read a YAML file and `load` it.

        Raises:
            ConfigError: The file is unreadable or invalid.
        """
        try:
            document = load_mapping(path)
        except YamlError as error:
            raise ConfigError(str(path), [str(error)]) from error
        return cls.load(path.name, document, environment)

    def problems(self) -> Iterator[str]:
        """Yield conflicts between fields as `key: cause; fix`. Runs only if every field is valid alone."""
        yield from ()

    @classmethod
    def name_variables(cls, problems: Iterable[str], environment: Mapping[str, str]) -> list[str]:
        """Append the environment variable's name to each problem whose key that variable overrides."""
        overrides = {key: name for key, name in cls.variables().items() if name in environment}
        keyed = ((re.split(r"\W", problem, maxsplit=1)[0], problem) for problem in problems)
        return [f"{text} (set by ${overrides[key]})" if key in overrides else text for key, text in keyed]

    @classmethod
    def variables(cls) -> dict[str, str]:
        """Return the environment variable of each key."""
        prefix = cls.model_config["env_prefix"]
        return {
            field.alias or name: field.alias or prefix + name.upper()
            for name, field in cls.model_fields.items()
        }

    @classmethod
    def _parse_variables(cls, variables: Mapping[str, str]) -> dict[str, Any]:
        source = EnvSettingsSource(cls)
        values: dict[str, Any] = {}
        # Parse each variable separately, because SettingsError does not say which variable is invalid.
        for name, text in variables.items():
            source.env_vars = {name.lower(): text or None}
            try:
                values |= source()
            except SettingsError as error:
                problem = f"can't be parsed ({error.__cause__}); write lists and mappings as JSON"
                raise ConfigError(name, [problem]) from None
        return values
