"""Runs the connector's broadcasts on the compute streams of emulated GPUs. The copies themselves are real."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import cast

import torch
from akv_client.vllm.staging.broadcaster import Broadcaster
from akv_client.vllm.staging.copier import PageView
from typing_extensions import override

from bench.vllm.emulated.device import Device, Operation
from bench.vllm.emulated.results import CollectiveError


class _Collective:
    """One broadcast, which is a single operation in the compute streams of all ranks."""

    def __init__(self, source: int, size: int, device: Device) -> None:
        self.source = source
        self.size = size
        self.seconds = size / device.gpu.broadcast_bytes_per_second
        self.kernels: dict[int, Callable[[], None]] = {}
        self.operation = Operation(self._run if device.gpu.checks else None, [device.compute], self.seconds)
        self.has_all_ranks = threading.Event()

    def _run(self) -> None:
        self.kernels.pop(self.source)()
        for kernel in self.kernels.values():
            kernel()


@dataclass
class Interconnect:
    """The state that the `ranks` GPUs of a tensor parallel group share.

    Attributes:
        incomplete: The broadcasts that some rank has not queued yet, oldest first.
        message: The bytes of the broadcast that is running.
    """

    ranks: int
    incomplete: list[_Collective] = field(default_factory=list)
    message: torch.Tensor = field(default_factory=torch.Tensor)


@dataclass
class Communicator:
    """One rank's end of an `Interconnect`."""

    rank_in_group: int
    interconnect: Interconnect

    def broadcast(self, tensor: torch.Tensor, src: int) -> None:
        """Send or receive at once. The source must be the first rank to call."""
        if src == self.rank_in_group:
            self.interconnect.message = tensor
        else:
            tensor.copy_(self.interconnect.message)

    def queue(self, kernel: Callable[[], None], source: int, size: int) -> None:
        """Queue a kernel that calls `broadcast`. Raises CollectiveError if another rank's call differs."""
        device = Device.current
        incomplete = self.interconnect.incomplete
        collective = next((each for each in incomplete if self.rank_in_group not in each.kernels), None)
        if collective is None:
            collective = _Collective(source, size, device)
            incomplete.append(collective)
        if (source, size) != (collective.source, collective.size):
            raise CollectiveError(f"rank {device.rank} disagrees about the source or size of a broadcast")
        collective.kernels[self.rank_in_group] = kernel
        device.join(collective.operation, collective.has_all_ranks, collective.seconds)
        if len(collective.kernels) == self.interconnect.ranks:
            incomplete.remove(collective)
            collective.has_all_ranks.set()


class EmulatedBroadcaster(Broadcaster):
    """A broadcaster whose work lags behind the host, like any other work of the compute stream."""

    @override
    def _broadcast_pages(self, view: PageView, index: torch.Tensor, source: int, **options: bool) -> None:
        kernel = partial(super()._broadcast_pages, view, index, source, **options)
        cast(Communicator, self._communicator).queue(kernel, source, len(index) * view.layers[0].size)
