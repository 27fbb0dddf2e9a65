"""Reads the gateway settings for `akv serve`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from controlplane.base.config.errors import ConfigError
from controlplane.base.config.strict_yaml import YamlError, load_mapping
from controlplane.base.trusted_paths import UntrustedPathError, require_trusted
from controlplane.base.user_namespace import acts_as_root
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.server.errors import ServerError

SYSTEM_CONFIG = Path("/etc/akv/gateway.yaml")
# Gateway settings that `akv serve` sets itself on a single server, each with advice for a user who sets it.
_OWN_SETTINGS = {
    "dhchap_secret_file": "remove it",
    "dynamic_devices": "pass --peers instead",
    "client_socket": "pass --dir instead",
    "dataplane_socket": "pass --dir instead",
    "state_dir": "pass --dir instead",
    "client_socket_group": "pass --group instead",
}
# A placeholder card for validation, because the settings are loaded before the real cards are planned.
ANY_CARD = {"serial": "ANY", "nqn": "nqn.2014-08.org.example:any", "traddr": "127.0.0.1", "trsvcid": "4420"}


@dataclass(frozen=True, slots=True)
class SettingsSource:
    """The origin of the gateway settings that the user chooses.

    Attributes:
        file: A `gateway.yaml`. Only `SYSTEM_CONFIG` may be missing, and then counts as empty.
        options: Command-line values by gateway setting, which override the file. None means not given.
    """

    file: Path | None = None
    options: Mapping[str, object] = field(default_factory=dict)

    def load(self) -> dict[str, Any]:
        """Return the merged and validated settings.

        Each `AKV_CONFIG_*` variable that would override a command-line option is removed from `os.environ`.

        Raises:
            ConfigError: The file is unreadable or untrusted, or a setting is invalid.
            ServerError: The file contains a setting that `akv serve` sets itself on a single server.
        """
        given = {key: value for key, value in self.options.items() if value is not None}
        for key in given:
            os.environ.pop(GatewayConfig.variables()[key], None)
        settings = self._read() | given
        own_cards = {}
        if not names_cards(settings):
            own_cards = {"storage_devices": [ANY_CARD]}
            for key, fix in _OWN_SETTINGS.items():
                if key in settings:
                    raise ServerError(f"{self.file}: without cluster_hostname, `akv serve` sets {key}; {fix}")
        GatewayConfig.load(origin_name(self.file), own_cards | settings, os.environ)
        return settings

    def _read(self) -> dict[str, Any]:
        if self.file is None or (self.file == SYSTEM_CONFIG and not self.file.exists()):
            return {}
        try:
            # The settings choose files to write, so root does not accept them from another user.
            is_root = acts_as_root()
            return load_mapping(require_trusted(self.file, sudo_user=True) if is_root else self.file)
        except UntrustedPathError as error:
            problem = f"{error.path} {error.problem}; pass --config a copy that only root can change"
            raise ConfigError(str(self.file), [problem]) from error
        except YamlError as error:
            raise ConfigError(str(self.file), [str(error)]) from error


def origin_name(file: Path | None) -> str:
    """Return the name by which an error refers to the user's settings. The default file may not exist."""
    return str(file) if file and os.path.exists(file) else "options"


def names_cards(settings: Mapping[str, object]) -> bool:
    """Return True if the settings or `AKV_CONFIG_*` variables specify a cluster or a list of cards."""
    variables = GatewayConfig.variables()
    keys = ("cluster_hostname", "storage_devices")
    return any(os.environ.get(variables[key], settings.get(key)) for key in keys)


@dataclass(frozen=True, slots=True)
class ClusterHost:
    """The IP address and the DH-HMAC-CHAP secret with which this host's cards serve a cluster."""

    address: str
    secret_file: Path
