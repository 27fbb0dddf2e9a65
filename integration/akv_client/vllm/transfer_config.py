"""Adds akv to the KV connectors of a vLLM command. See docs/guide/vllm.md#combine-connectors.

akv comes after vLLM's CPU tier. Before vLLM 0.36, the first connector with a hit loads, so in the opposite
order the cards would serve nearly every hit.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import Any

from akv_client.compat.flags import Flag, find_flag, json_value
from akv_client.compat.releases import is_in_range, release_numbers

CPU_TIER_SINCE = (0, 33)
"""In earlier releases, vLLM's `OffloadingConnector` can store wrong KV.

That connector goes on copying a freed block while another connector loads into the block. Before 0.30, it
also stores the last token of a reply, whose KV was never computed.
"""

_TRANSFER_CONFIG = "--kv-transfer-config"
_OFFLOADING_SIZE = "--kv-offloading-size"
_OFFLOADING_BACKEND = "--kv-offloading-backend"
_MODULE = "akv_client.vllm"
_MODULE_PATH = "kv_connector_module_path"
_EXTRA = "kv_connector_extra_config"

_Config = dict[str, Any]
"""The fields of vLLM's `KVTransferConfig`."""


def add_connector(
    command: Sequence[str], flags: Sequence[Flag], options: Mapping[str, Any], version: str
) -> list[str]:
    """Return a vLLM command that runs akv's connector in addition to any connectors that the user chose.

    Args:
        command: The program and its arguments.
        flags: The flags of the command and of its `--config` file.
        options: The options for akv's connector. Ignored if the flags already configure that connector.
        version: vLLM's release, or an empty string if it is unknown.

    Raises:
        ValueError: A flag has an invalid value, or the release cannot combine these connectors.
    """
    given = json_value(flags, _TRANSFER_CONFIG)
    size = find_flag(flags, _OFFLOADING_SIZE)
    connectors = flatten_connectors(given)
    has_akv = any(map(_is_akv, connectors))
    if size and size.value == "None":
        size = None
    if size:
        connectors = _with_offloading(connectors, size, find_flag(flags, _OFFLOADING_BACKEND))
    # The connector repeats this check, and also judges the builds whose version names no supported release.
    if is_in_range("vLLM", version) and release_numbers(version) < CPU_TIER_SINCE:
        refuse_cpu_tier(connectors, version)
    if has_akv and not size:
        return list(command)

    connectors = [connector for connector in connectors if connector.get("kv_connector")]
    if not has_akv:
        # akv's connector must be named OffloadingConnector. With a name that vLLM does not know, HTTP clients
        # could replace a chat's prompt. See `akv_client.vllm.__getattr__`.
        akv = {"kv_connector": "OffloadingConnector", _MODULE_PATH: _MODULE, "kv_role": "kv_both"}
        connectors.append(akv | {_EXTRA: dict(options)})
    config = _wrap(given, connectors) if len(connectors) > 1 else given | connectors[0]
    return [*_remove_flags(command, flags), _TRANSFER_CONFIG, json.dumps(config)]


def _is_akv(config: _Config) -> bool:
    return config.get(_MODULE_PATH) == _MODULE


def _is_vllms_offloading(config: _Config) -> bool:
    return config.get("kv_connector") == "OffloadingConnector" and not config.get(_MODULE_PATH)


def _is_multi(config: _Config) -> bool:
    return config.get("kv_connector") == "MultiConnector" and not config.get(_MODULE_PATH)


def flatten_connectors(config: object) -> list[_Config]:
    """List the connectors in a configuration, expanding every `MultiConnector` recursively.

    vLLM checks for some connectors by name, and those checks do not look inside a nested `MultiConnector`.
    """
    if not isinstance(config, dict) or not isinstance(config.get(_EXTRA, {}), dict):
        raise ValueError(f"{_TRANSFER_CONFIG} has a connector that is not a JSON object")  # noqa: TRY004
    if not _is_multi(config):
        # Drop engine_id, so that each child inherits the outer id, to which vLLM appends the data parallel
        # rank.
        return [{name: value for name, value in config.items() if name != "engine_id"}]
    children = config.get(_EXTRA, {}).get("connectors")
    if not isinstance(children, list):
        raise ValueError(f"{_TRANSFER_CONFIG} has a MultiConnector without connectors")  # noqa: TRY004
    return [connector for child in children for connector in flatten_connectors(child)]


def refuse_cpu_tier(connectors: Sequence[_Config], version: str) -> None:
    """Raise `ValueError` if a connector is the CPU tier. Call for a build from before `CPU_TIER_SINCE`."""
    if any(map(_is_vllms_offloading, connectors)):
        since = ".".join(map(str, CPU_TIER_SINCE))
        raise ValueError(
            f"vLLM {version} cannot run the CPU tier beside akv, because that release's tier can return "
            f"wrong KV beside another connector; use vLLM {since} or newer, or remove {_OFFLOADING_SIZE}"
        )


def _with_offloading(connectors: Sequence[_Config], size: Flag, backend: Flag | None) -> list[_Config]:
    """Add the connector that vLLM would create for `--kv-offloading-size`."""
    try:
        extra: dict[str, Any] = {"cpu_bytes_to_use": int(float(size.value) * (1 << 30))}
    except (ValueError, OverflowError):
        raise ValueError(f"{_OFFLOADING_SIZE} must be a number of GiB, not {size.value!r}") from None
    if backend is None or backend.value == "native":
        is_simple = os.environ.get("VLLM_USE_SIMPLE_KV_OFFLOAD", "0") != "0"
        name = "SimpleCPUOffloadConnector" if is_simple else "OffloadingConnector"
    elif backend.value == "lmcache":
        name = "LMCacheMPConnector"
        extra = {}  # The cache size is configured on LMCache's server.
    else:
        raise ValueError(f"{_OFFLOADING_BACKEND} must be native or lmcache, not {backend.value!r}")

    # `--kv-transfer-config` may hold further settings of the same connector.
    settings: _Config = {}
    others = []
    for connector in connectors:
        if connector.get("kv_connector") in (None, name) and not connector.get(_MODULE_PATH):
            settings = connector
        else:
            others.append(connector)
    extra = settings.get(_EXTRA, {}) | extra
    return [*others, settings | {"kv_connector": name, "kv_role": "kv_both", _EXTRA: extra}]


def _store_as_much(connector: _Config, akv: _Config) -> _Config:
    """If `connector` is vLLM's CPU tier, make its `offload_prompt_only` default to akv's value.

    If only akv stored replies, akv would have the longer hit in every chat, and be chosen over the CPU tier.
    """
    if not _is_vllms_offloading(connector):
        return connector
    default = {"offload_prompt_only": akv.get(_EXTRA, {}).get("offload_prompt_only", False)}
    return connector | {_EXTRA: default | connector.get(_EXTRA, {})}


def _wrap(given: _Config, connectors: Sequence[_Config]) -> _Config:
    """Return a `MultiConnector`. It keeps the fields of `given` that vLLM reads only at the top level."""
    # Put akv last, so that the CPU tier or the prefill instance is preferred when hits are equally long.
    *others, akv = sorted(connectors, key=_is_akv)
    children = [*(_store_as_much(other, akv) for other in others), akv]
    # With `range_aware`, the child with the longest hit loads. Releases before 0.36 ignore `load_policy`, and
    # use the first child that has a hit.
    extra = {"load_policy": "range_aware"} | (given[_EXTRA] if _is_multi(given) else {})
    return {name: value for name, value in given.items() if name != _MODULE_PATH} | {
        "kv_connector": "MultiConnector",
        # vLLM's scheduler must expect both loads and stores, whatever the other connectors do.
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        _EXTRA: extra | {"connectors": children},
    }


def _remove_flags(command: Sequence[str], flags: Sequence[Flag]) -> list[str]:
    """Return the command without the flags that would overwrite a new `--kv-transfer-config`."""
    removed: set[int] = set()
    overrides = []
    for flag in flags:
        if any(map(flag.means, (_TRANSFER_CONFIG, _OFFLOADING_SIZE, _OFFLOADING_BACKEND))):
            removed.update(flag.words)
        if flag.words:
            continue
        if flag.means(_OFFLOADING_SIZE):
            overrides = [_OFFLOADING_SIZE, "None"]
        elif flag.means(_TRANSFER_CONFIG) and flag.keys:
            raise ValueError(
                f"the dotted keys of {_TRANSFER_CONFIG} in the --config file would overwrite akv's flag; "
                "write them as a nested mapping"
            )
    return [word for position, word in enumerate(command) if position not in removed] + overrides
