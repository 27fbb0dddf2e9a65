"""Options that only the vLLM connector accepts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

from akv_client.connector.options import ConnectorOptions
from akv_client.offload.checkpoints import DEFAULT_INTERVAL


@dataclass(frozen=True)
class OffloadOptions:
    """Options of the vLLM connector. Those that vLLM's own connector has too keep their names.

    Attributes:
        cpu_bytes_to_use: Host memory for the engine's workers on one node, or 0 for an automatic size.
        checkpoint_interval: Tokens between the periodic checkpoints of a hybrid model, or 0 for none.
        offload_prompt_only: Do not store replies.
        self_describing_kv_events: Include token ids in KV events.
    """

    cpu_bytes_to_use: int = 0
    checkpoint_interval: int = DEFAULT_INTERVAL
    offload_prompt_only: bool = False
    self_describing_kv_events: bool = True


def parse_options(values: Mapping[str, Any]) -> tuple[OffloadOptions, ConnectorOptions]:
    """Validate a `kv_connector_extra_config`.

    Returns:
        The options that only vLLM has, and those that all connectors share.

    Raises:
        ValueError: An option is unknown or has an invalid value.
    """
    if "staging_bytes" in values:
        raise ValueError("akv option 'staging_bytes' does not apply to vLLM; use 'cpu_bytes_to_use'")
    types: dict[str, object] = {field.name: type(field.default) for field in fields(OffloadOptions)}
    common_names = [field.name for field in fields(ConnectorOptions) if field.name != "staging_bytes"]
    own = {name: value for name, value in values.items() if name not in common_names}
    for name, value in own.items():
        if name not in types:
            names = ", ".join([*common_names, *types])
            raise ValueError(f"unknown akv option {name!r}; the options are {names}")
        if type(value) is not types[name] or value < 0:
            expected = "true or false" if types[name] is bool else "a whole number, 0 or more"
            raise ValueError(f"akv option {name!r} must be {expected}, not {value!r}")
    common = {name: value for name, value in values.items() if name in common_names}
    return OffloadOptions(**own), ConnectorOptions.parse(common)
