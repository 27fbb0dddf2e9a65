"""Carries the workers' `Handshake` messages to the scheduler while the engine starts.

akv cannot use vLLM's own handshake. Before 0.35, a `MultiConnector` forwards only one child's handshake,
which NIXL needs, and gives that handshake to every child. akv therefore makes an RPC of its own just before
vLLM's. The scheduler is then complete before any request, reset or weight update can arrive.
"""

from __future__ import annotations

from collections.abc import Callable

from vllm.distributed.parallel_state import get_world_group
from vllm.v1.executor.abstract import Executor

from akv_client.vllm.messages import Handshake

_VLLMS_RPC = "get_kv_connector_handshake_metadata"

_offered: dict[int, Handshake] = {}  # By rank.
_receivers: list[Callable[[list[Handshake]], None]] = []


def offer(handshake: Handshake) -> None:
    """Keep a worker's handshake until the scheduler collects it."""
    _offered[get_world_group().rank_in_group] = handshake


def take(_worker: object) -> Handshake:
    """Return the handshake that this worker has offered. The RPC runs this function in each worker."""
    return _offered.pop(get_world_group().rank_in_group)


def expect(receive: Callable[[list[Handshake]], None]) -> None:
    """Have `receive` called once, with the handshakes of the engine that is starting, ordered by rank."""
    _receivers[:] = [receive]


def collect_if_due(executor: Executor, method: object) -> None:
    """Collect the expected handshakes if `method`, the executor's next RPC, is vLLM's own handshake."""
    if method == _VLLMS_RPC and _receivers:
        receive = _receivers.pop()
        receive(sorted(executor.collective_rpc(take), key=lambda handshake: handshake.rank))
