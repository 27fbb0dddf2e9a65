"""Screens a request's `kv_transfer_params`, which any client of the engine can set.

vLLM trusts these parameters as soon as the engine has any connector, and some of them change the KV without
changing the block hashes. For example, `mrope_position_delta` shifts the position of every token. akv
therefore treats each parameter that this module does not list as one that can change the KV.
"""

from __future__ import annotations

import json
import sys
from typing import Any

from vllm.v1.request import Request

from akv_client.vllm.messages import Siblings

# The parameters of akv and of vLLM's CPU tier.
_LIMITS = ("max_load_tokens", "max_offload_tokens")
_OFFLOADING = frozenset({"kv_load_tiers", *_LIMITS})
# The parameters with which NIXL, Mooncake and MoRI-IO find the other engine of a disaggregated request. These
# parameters do not change the KV that this engine computes.
_DISAGGREGATION = frozenset(
    {
        "_p_side_truncated",
        "dcp_size",
        "do_remote_decode",
        "do_remote_prefill",
        "is_request_leader",
        "pp_size",
        "remote_block_ids",
        "remote_block_size",
        "remote_blocks_expiry_time",
        "remote_bootstrap_addr",
        "remote_dp_rank",
        "remote_dp_rank_override",
        "remote_dp_size",
        "remote_dp_size_local",
        "remote_engine_id",
        "remote_handshake_port",
        "remote_host",
        "remote_hosts",
        "remote_lease_extension",
        "remote_notify_port",
        "remote_num_tokens",
        "remote_port",
        "remote_prefill_cached_tokens",
        "remote_request_id",
        "remote_tp_size",
        "tp_size",
        "transfer_id",
        "transfer_mode",
    }
)


def screen_params(request: Request, siblings: Siblings) -> set[str]:
    """Remove the parameters of a new request that none of the engine's connectors can need.

    An invalid limit becomes 0, because its sender may have meant to opt out.

    Returns:
        The names of the unknown parameters that the request keeps, because a foreign connector may need them.
    """
    params = request.kv_transfer_params
    if not isinstance(params, dict):  # A client can pass any value through `vllm_xargs`.
        params = _decode_limits(params)
    # `vllm_xargs` takes no dictionary, so its users may give a limit directly.
    extra_args = (request.sampling_params and request.sampling_params.extra_args) or {}
    for name in _LIMITS:
        limits = [each[name] for each in (params, extra_args) if each.get(name) is not None]
        if limits:
            params[name] = min(limit if type(limit) is int and limit > 0 else 0 for limit in limits)
    request.kv_transfer_params = params if params or params is request.kv_transfer_params else None
    if siblings is Siblings.FOREIGN:
        if isinstance(params.get("mrope_position_delta"), (list, dict)):
            del params["mrope_position_delta"]  # vLLM's workers would raise while they log the invalid value.
        return set(params) - _OFFLOADING - _DISAGGREGATION
    # Delete in place, because the workers receive the same dictionary in the request's sampling parameters.
    for name in set(params) - _OFFLOADING:
        del params[name]
    return set()


def _decode_limits(value: object) -> dict[str, Any]:
    """Return the limits in parameters that are not a dictionary. Unreadable parameters store nothing."""
    try:
        params = json.loads(value or "null") if isinstance(value, str) else value
    except (ValueError, RecursionError):
        params = value
    if params is None:
        return {}
    if not isinstance(params, dict):
        return {"max_offload_tokens": 0}
    return {name: params[name] for name in _LIMITS if name in params}


def request_limit(request: Request, name: str) -> int:
    """Return a token limit from the `kv_transfer_params` of a screened request, or `sys.maxsize` if unset.

    `name` is `max_load_tokens` or `max_offload_tokens`. vLLM's own offloading uses the same parameters.
    """
    limit = (request.kv_transfer_params or {}).get(name)
    return limit if isinstance(limit, int) else sys.maxsize
