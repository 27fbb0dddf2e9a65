"""Screens a request's `kv_transfer_params`, which any client of the engine can set.

vLLM trusts these parameters as soon as the engine has any connector, and some of them change the KV without
changing the block hashes. For example, `mrope_position_delta` shifts the position of every token. akv
therefore treats each parameter that this module does not list as one that can change the KV.
"""

from __future__ import annotations

import sys

from vllm.v1.request import Request

from akv_client.vllm.messages import Siblings

# The parameters of akv and of vLLM's CPU tier.
_OFFLOADING = frozenset({"kv_load_tiers", "max_load_tokens", "max_offload_tokens"})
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

    Returns:
        The names of the unknown parameters that the request keeps, because a foreign connector may need them.
    """
    params = request.kv_transfer_params
    if not isinstance(params, dict):  # A client can pass any value through `vllm_xargs`.
        request.kv_transfer_params = None
        return set()
    if siblings is Siblings.FOREIGN:
        if isinstance(params.get("mrope_position_delta"), (list, dict)):
            del params["mrope_position_delta"]  # vLLM's workers would raise while they log the invalid value.
        return set(params) - _OFFLOADING - _DISAGGREGATION
    # Delete in place, because the workers receive the same dictionary in the request's sampling parameters.
    for name in set(params) - _OFFLOADING:
        del params[name]
    return set()


def request_limit(request: Request, name: str) -> int:
    """Return a token limit from a request's `kv_transfer_params`, or `sys.maxsize` if unset or invalid.

    `name` is `max_load_tokens` or `max_offload_tokens`. vLLM's own offloading uses the same parameters.
    """
    limit = (request.kv_transfer_params or {}).get(name)
    return limit if type(limit) is int and limit >= 0 else sys.maxsize
