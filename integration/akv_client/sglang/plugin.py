"""Records the files and tensors that an SGLang rank loads at startup, and whether they are still current."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from sglang.srt import runtime_context

from akv_client.identity import attributes
from akv_client.identity.snapshot import FileSnapshot
from akv_client.sglang.patches import CHOOSE_FILES, LOAD_WEIGHTS, PROCESS_REQUESTS
from akv_client.sglang.tensors import checksum_models

ADAPTER_REQUESTS = {
    "LoadLoRAAdapterReqInput",
    "LoadLoRAAdapterFromTensorsReqInput",
    "UnloadLoRAAdapterReqInput",
}
# Requests to the scheduler that do not change the base model's weights. See `may_change_weights`.
_HARMLESS_REQUESTS = ADAPTER_REQUESTS | {
    "AbortReq",
    "AddExternalCorpusReqInput",
    "AttachHiCacheStorageReqInput",
    "BatchTokenizedEmbeddingReqInput",
    "BatchTokenizedGenerateReqInput",
    "CheckpointReqInput",
    "ClearHiCacheReqInput",
    "CloseSessionReqInput",
    "ConfigureLoggingReq",
    "ContinueGenerationReqInput",
    "DestroyWeightsUpdateGroupReqInput",
    "DetachHiCacheStorageReqInput",
    "ExpertDistributionReq",
    "FlushCacheReqInput",
    "FreezeGCReq",
    "GetHiCacheL3LayoutReq",
    "GetInternalStateReq",
    "GetWeightsByNameReqInput",
    "InitWeightsSendGroupForRemoteInstanceReqInput",
    "InitWeightsUpdateGroupReqInput",
    "ListExternalCorporaReqInput",
    "OpenSessionReqInput",
    "PauseGenerationReqInput",
    "PdRoleSwitchReqInput",
    "ProfileReq",
    "ReleaseUocrDocReqInput",
    "RemoveExternalCorpusReqInput",
    "SendWeightsToRemoteInstanceReqInput",
    "SetInternalStateReq",
    "ShutdownReq",
    "SlowDownReqInput",
    "TokenizedEmbeddingReqInput",
    "TokenizedGenerateReqInput",
    "UpdateCacheLinkerReqInput",
    "UpdateWeightVersionReqInput",
}
_MEMORY_REQUESTS = {"ReleaseMemoryOccupationReqInput", "ResumeMemoryOccupationReqInput"}


def may_change_weights(request: Any) -> bool:
    """Return True unless a request to the scheduler is known not to change the model's weights."""
    name = type(request).__name__
    if name in _MEMORY_REQUESTS:
        return not request.tags or "weights" in request.tags
    if name == "CheckWeightsReqInput":
        return bool(request.action == "reset_tensors")
    return name not in _HARMLESS_REQUESTS


@dataclass
class Startup:
    """Records how this process loaded its target and draft models.

    Attributes:
        is_current: The plugin observed every model load, and no later request can have changed the weights.
        snapshots: The files that each default loader chose. An adapter has a loader of its own.
        checksums: Each readable model's checksum before the kernels repacked its tensors.
        requests_hook: The backend's hook, which the `PROCESS_REQUESTS` patch calls.
    """

    is_current: bool = False
    snapshots: WeakKeyDictionary[object, list[FileSnapshot]] = field(default_factory=WeakKeyDictionary)
    checksums: dict[object, bytes] = field(default_factory=dict)
    requests_hook: Callable[..., None] = lambda process, *arguments: process(*arguments)


startup = Startup()


def _should_record() -> bool:
    """Return True if the startup weights are current and the engine has a hierarchical cache.

    Such an engine can attach akv later, even if it starts without akv.
    """
    is_engine = runtime_context.get_context().is_config_namespace_published("memory")
    return bool(startup.is_current and is_engine and runtime_context.get_memory().enable_hierarchical_cache)


def _choose_files(choose: Callable[..., Any], loader: object, *arguments: Any, **options: Any) -> Any:
    result = choose(loader, *arguments, **options)
    if _should_record():
        directory, files, _is_safetensors = result
        unlisted = Path(directory).glob("mtp.safetensors")  # SGLang may load this even if the index omits it.
        startup.snapshots.setdefault(loader, []).append(FileSnapshot([*files, *unlisted], flush=True))
    return result


def _load_weights(load: Callable[..., None], model: Any, *arguments: Any, **options: Any) -> None:
    if not _should_record():
        load(model, *arguments, **options)
        return
    attributes.begin_load(model.modules())
    load(model, *arguments, **options)
    attributes.end_load(model.modules())
    for snapshot in chain(*startup.snapshots.values()):
        snapshot.confirm()
    # A checksum error must not fail the model's load. The backend retries, and logs a second failure.
    with suppress(Exception):
        startup.checksums[model] = checksum_models([model])


def _process_requests(process: Callable[..., None], scheduler: Any, requests: list[Any]) -> None:
    if any(map(may_change_weights, requests)):
        startup.is_current = False
    startup.requests_hook(process, scheduler, requests)


@cache
def observe_requests() -> None:
    """Patch the scheduler. The backend calls this too, because SGLANG_PLUGINS can exclude the plugin."""
    PROCESS_REQUESTS.apply(_process_requests)


@cache
def install() -> None:
    """Install the patches that record the model loads in `startup`."""
    observe_requests()
    CHOOSE_FILES.apply(_choose_files)
    LOAD_WEIGHTS.apply(_load_weights)
    startup.is_current = True
