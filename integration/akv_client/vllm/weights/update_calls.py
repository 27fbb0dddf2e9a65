"""Intercepts the calls that can change the weights, and notifies listeners before each call runs."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import torch
from vllm.v1.executor.abstract import Executor

from akv_client.vllm import handshake_rpc
from akv_client.vllm.patches import CALL_WORKERS, LOAD_WEIGHTS
from akv_client.vllm.weights.messages import Event

# Worker RPCs that do not change the weights, in addition to the RPCs that are methods of `Executor`. Any
# other RPC, such as one that an RL framework adds, is treated as an update and triggers a new checksum.
_HARMLESS_CALLS = (
    "checkpoint_prepare",
    "checkpoint_restore",
    "compile_or_warm_up_model",
    "compute_weight_checksums",
    "flush_aux_output",
    "get_encoder_timing_stats",
    "get_model_inspection",
    "get_supported_tasks",
    "has_incomplete_weight_update",
    "init_weight_transfer_engine",
    "notify_kv_cache_ready",
    "release_late_interaction_query_cache",
    "save_tensorized_model",
    "set_kv_cache_reclaimable",
    "shutdown_weight_transfer_engine",
    "synchronize_device",
    "update_max_model_len",
)


class Listener(Protocol):
    """A receiver of events: the scheduler's `WeightTracker` or a worker's `WeightMonitor`."""

    def notify(self, event: Event) -> None:
        """Record an event. This method may be called on any thread, and must not block."""


_listeners: weakref.WeakSet[Listener] = weakref.WeakSet()
_observed: set[type[Executor]] = set()
_running_loads: list[object] = []


def subscribe(listener: Listener) -> None:
    """Send this process's events to `listener` until it is garbage collected."""
    _listeners.add(listener)


def observe_layers(layers: Iterable[torch.nn.Module]) -> None:
    """Patch each layer's `load_weights` to publish `Event.UPDATE` before and after it runs.

    A trainer in the worker's process may call that method directly, without an RPC.
    """
    for layer in layers:
        if hasattr(layer, "load_weights"):
            LOAD_WEIGHTS.apply(_load_weights, layer)


def is_loading() -> bool:
    """Return True while any thread is inside a `load_weights` method that `observe_layers` has patched."""
    return bool(_running_loads)


def event_of_call(method: object) -> Event | None:
    """Return the event for the `method` argument of `collective_rpc`, or None if it cannot change weights."""
    if method in ("add_lora", "remove_lora"):
        return Event.ADAPTERS
    is_harmless = isinstance(method, str) and (hasattr(Executor, method) or method in _HARMLESS_CALLS)
    return None if is_harmless or method is handshake_rpc.take else Event.UPDATE


def _publish(event: Event) -> None:
    for listener in list(_listeners):
        listener.notify(event)


def _load_weights(load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    _running_loads.append(load)
    _publish(Event.UPDATE)
    try:
        return load(*args, **kwargs)
    finally:
        _running_loads.remove(load)
        _publish(Event.UPDATE)


def _call_workers(
    call: Callable[..., Any], executor: Executor, method: object, *args: Any, **kwargs: Any
) -> Any:
    handshake_rpc.collect_if_due(executor, method)
    if event := event_of_call(method):
        _publish(event)
    return call(executor, method, *args, **kwargs)


def observe_executors(base: type[Executor] = Executor) -> None:
    """Intercept the RPCs of every executor class that this process has imported."""
    for executor in base.__subclasses__():
        if "collective_rpc" in vars(executor) and executor not in _observed:
            _observed.add(executor)
            CALL_WORKERS.apply(_call_workers, executor)
        observe_executors(executor)
