"""A fake NVML driver for machines without GPUs."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pynvml


class Driver:
    """Replaces the pynvml module. Each GPU is a dict from function name to result or error code."""

    def __init__(self, *gpus: dict[str, Any]) -> None:
        self.gpus = list(gpus)
        self.dead = False
        self.opened = 0

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("NVML", "c_nvml")):
            return getattr(pynvml, name)
        return lambda *arguments: self._call(name, *arguments)

    def nvmlInit(self) -> None:
        self.opened += 1
        if self.dead:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_DRIVER_NOT_LOADED)

    def nvmlDeviceGetGpuFabricInfoV(self, fake_gpu: dict[str, Any], info: Any) -> None:
        fabric = fake_gpu.get("fabric")
        if fabric is None:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        for name, value in fabric.items():
            setattr(info, name, value)

    def _call(self, name: str, *arguments: Any) -> Any:
        if self.dead:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_UNKNOWN)
        common = {
            "nvmlDeviceGetCount": lambda: len(self.gpus),
            "nvmlSystemGetDriverVersion": lambda: "570.86",
            "nvmlDeviceGetHandleByIndex": lambda index: self.gpus[index],
            "nvmlShutdown": lambda: None,
        }
        if name in common:
            return common[name](*arguments)  # type: ignore[operator]
        result = arguments[0].get(name, pynvml.NVML_ERROR_NOT_SUPPORTED)
        if isinstance(result, int) and name != "nvmlDeviceGetTotalEccErrors":
            raise pynvml.NVMLError(result)
        return result


def fake_gpu(number: int, **more: Any) -> dict[str, Any]:
    return {
        "nvmlDeviceGetUUID": f"GPU-{number}",
        "nvmlDeviceGetName": b"NVIDIA H100",
        "nvmlDeviceGetPciInfo": SimpleNamespace(busId=f"00000000:{number:02X}:00.0"),
        "nvmlDeviceGetMemoryInfo": SimpleNamespace(total=80 << 30, used=number << 30),
        "nvmlDeviceGetTotalEccErrors": 0,
        "nvmlDeviceGetRemappedRows": (0, 0, 0, 0),
        "nvmlDeviceGetComputeRunningProcesses": [],
        **more,
    }
