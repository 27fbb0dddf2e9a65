"""Lets vLLM's CPU platform spread experts over data-parallel or expert-parallel ranks.

Importing the module patches vLLM, so name `Extension` in `--worker-extension-cls`.
"""

from __future__ import annotations

from typing import Any

import torch
from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator
from vllm.model_executor.layers.fused_moe.experts.cpu_moe import CPUUnquantizedExperts

_apply_experts = CPUUnquantizedExperts.apply


class Extension:
    """An empty worker extension, which only makes vLLM import this module."""


def _all_gatherv(group: Any, tensors: list[Any], dim: int, _sizes: list[int]) -> list[Any]:
    gathered: list[Any] = [None] * group.world_size
    torch.distributed.all_gather_object(gathered, tensors, group.cpu_group)
    return [torch.cat(parts, dim) for parts in zip(*gathered, strict=True)]


def _reduce_scatterv(group: Any, tensor: Any, dim: int, sizes: list[int]) -> Any:
    return group.all_reduce(tensor.clone()).split(sizes, dim)[group.rank_in_group]


def _apply_own_experts(kernel: object, topk_ids: Any, topk_weights: Any, **arguments: Any) -> None:
    """Apply only this rank's experts.

    The CPU's kernel ignores `expert_map`, which has -1 for the experts of other ranks.
    """
    own = arguments["expert_map"][topk_ids]
    _apply_experts(kernel, topk_ids=own.clamp(min=0), topk_weights=topk_weights * (own >= 0), **arguments)


CPUUnquantizedExperts.apply = _apply_own_experts
CpuCommunicator.all_gatherv = _all_gatherv
CpuCommunicator.reduce_scatterv = _reduce_scatterv
