"""The gateway settings that the user of `akv serve` chooses."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from akvcli.server.errors import ServerError
from controlplane.base.config.errors import ConfigError
from controlplane.base.config.gateway import GatewayConfig
from controlplane.base.config.strict_yaml import YamlError, load_mapping
from controlplane.base.trusted_paths import require_trusted

# Settings that tie the gateway to the server's cards and directories, each with what to do instead.
_OWN_SETTINGS = {
    "storage_devices": "name the drives instead",
    "cluster_hostname": "join a cluster with the installer instead",
    "dhchap_secret_file": "remove it",
    "client_socket": "pass --dir instead",
    "dataplane_socket": "pass --dir instead",
    "state_dir": "pass --dir instead",
    "client_socket_group": "pass --group instead",
}
# The real cards are known only once their drives have been formatted.
_ANY_CARD = {"serial": "ANY", "nqn": "nqn.2014-08.org.example:any", "traddr": "127.0.0.1", "trsvcid": "4420"}


def chosen_settings(config_file: Path | None, options: Mapping[str, object]) -> dict[str, Any]:
    """Merge and validate the settings, and remove the `AKV_CONFIG_*` variables that would override an option.

    Args:
        config_file: A `gateway.yaml` with any of the settings that the server does not own.
        options: The values of the command's options by key, or None. They override the file.

    Raises:
        ConfigError: The file is unreadable, or a setting is invalid.
        ServerError: The file has a setting that the server owns.
        UntrustedPathError: Another user controls the file.
    """
    given = {key: value for key, value in options.items() if value is not None}
    for key in given:
        os.environ.pop(GatewayConfig.variables()[key], None)
    settings = (_read(config_file) if config_file else {}) | given
    origin = str(config_file or "options")
    GatewayConfig.load(origin, {"storage_devices": [_ANY_CARD], **settings}, os.environ)
    return settings


def _read(path: Path) -> dict[str, Any]:
    try:
        settings = load_mapping(require_trusted(path, sudo_user=True))
    except YamlError as error:
        raise ConfigError(str(path), [str(error)]) from error
    for key, fix in _OWN_SETTINGS.items():
        if key in settings:
            raise ServerError(f"{path}: `akv serve` sets {key} itself; {fix}")
    return settings
