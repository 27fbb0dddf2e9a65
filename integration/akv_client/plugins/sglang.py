"""Records the files from which an SGLang rank has loaded its weights, until they may have changed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.model_executor.model_runner import ModelRunner
from sglang.srt.model_loader import loader

from akv_client.compat.hooks import wrap
from akv_client.identity.snapshot import FileSnapshot

ADAPTER_REQUESTS = {
    "LoadLoRAAdapterReqInput",
    "LoadLoRAAdapterFromTensorsReqInput",
    "UnloadLoRAAdapterReqInput",
}
# Any other request to the scheduler may change the weights.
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
    """Return False for a request to the scheduler that is known to leave the model's weights alone."""
    name = type(request).__name__
    if name in _MEMORY_REQUESTS:
        return not request.tags or "weights" in request.tags
    if name == "CheckWeightsReqInput":
        return bool(request.action == "reset_tensors")
    return name not in _HARMLESS_REQUESTS


class LoadedFiles:
    """The checkpoint files of this process's target and draft models.

    Attributes:
        snapshots: The files in the order in which the loader chose them. Empty if they may not be the source
            of all the weights that the process has now.
    """

    def __init__(self) -> None:
        self.snapshots: list[FileSnapshot] = []
        self._is_complete = True
        self._chosen: list[FileSnapshot | None] | None = None  # A list only during a model's load.

    def observe(self) -> None:
        """Hook into SGLang's loader and scheduler."""
        wrap(ModelRunner, "load_model", self._load_model)
        wrap(loader.DefaultModelLoader, "_prepare_weights", self._prepare_weights)
        wrap(loader, "maybe_add_mtp_safetensors", self._add_mtp_files)
        wrap(Scheduler, "_process_input_request", self._process_request)

    def _load_model(self, load: Callable[..., None], runner: Any) -> None:
        chosen: list[FileSnapshot | None] = []
        self._chosen = chosen
        try:
            load(runner)
        finally:
            self._chosen = None
        snapshots = [snapshot for snapshot in chosen if snapshot and _is_unchanged(snapshot)]
        # Other loaders, and this format, read more than the files that they choose here.
        is_plain = type(runner.loader) is loader.DefaultModelLoader
        is_plain = is_plain and runner.load_config.load_format != "npcache"
        if self._is_complete and is_plain and chosen and snapshots == chosen:
            self.snapshots += snapshots
        else:
            self._forget()

    def _prepare_weights(self, prepare: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        result = prepare(*arguments, **options)
        _directory, files, _is_safetensors = result
        self._record(files)
        return result

    def _add_mtp_files(
        self, add: Callable[..., Any], files: list[str], *arguments: Any, **options: Any
    ) -> Any:
        known = set(files)
        result = add(files, *arguments, **options)
        self._record([file for file in result if file not in known])
        return result

    def _record(self, files: list[str]) -> None:
        if self._chosen is None or not files:
            return
        snapshot = None
        with suppress(OSError):
            snapshot = FileSnapshot(files)
        self._chosen.append(snapshot)

    def _process_request(self, process: Callable[..., None], scheduler: Any, request: Any) -> None:
        if may_change_weights(request):
            self._forget()
        process(scheduler, request)

    def _forget(self) -> None:
        self._is_complete = False
        self.snapshots = []


def _is_unchanged(snapshot: FileSnapshot) -> bool:
    try:
        snapshot.confirm()
    except OSError:
        return False
    return True


loaded_files = LoadedFiles()


@cache
def install() -> None:
    """Start to fill `loaded_files`."""
    loaded_files.observe()
