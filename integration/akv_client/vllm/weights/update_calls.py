"""Notices the calls through which weights can change, before vLLM makes them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import torch
from vllm.v1.executor.abstract import Executor

from akv_client.vllm.vllm_patches import CALL_WORKERS, LOAD_WEIGHTS
from akv_client.vllm.weights.weight_messages import Event

# vLLM's calls to its workers that leave the weights alone, besides those that `Executor` has a method for.
# Any other, such as an RL framework's own, counts as an update until the checksums show that it was none.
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
    """The scheduler's or a worker's record of the weights."""

    def notify(self, event: Event) -> None:
        """Note an event, on any thread and without blocking."""


_listeners: weakref.WeakSet[Listener] = weakref.WeakSet()
_observed: set[type[Executor]] = set()
_running_loads: list[object] = []


def subscribe(listener: Listener) -> None:
    """Send this process's events to a listener for as long as that lives."""
    _observe_executors(Executor)
    _listeners.add(listener)


def observe_layers(layers: Iterable[torch.nn.Module]) -> None:
    """Publish an update around each call of a layer's `load_weights`, which a trainer may make directly."""
    for layer in layers:
        if hasattr(layer, "load_weights"):
            LOAD_WEIGHTS.apply(_load_weights, layer)


def is_loading() -> bool:
    """Return True while some thread is in such a call."""
    return bool(_running_loads)


def event_of_call(method: object) -> Event | None:
    """Classify a call to the workers, given as a method's name or as a function."""
    if method in ("add_lora", "remove_lora"):
        return Event.ADAPTERS
    is_harmless = isinstance(method, str) and (hasattr(Executor, method) or method in _HARMLESS_CALLS)
    return None if is_harmless else Event.UPDATE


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
    if event := event_of_call(method):
        _publish(event)
    return call(executor, method, *args, **kwargs)


def _observe_executors(base: type[Executor]) -> None:
    for executor in base.__subclasses__():
        if "collective_rpc" in vars(executor) and executor not in _observed:
            _observed.add(executor)
            CALL_WORKERS.apply(_call_workers, executor)
        _observe_executors(executor)
