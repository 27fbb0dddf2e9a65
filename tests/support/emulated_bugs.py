"""Bugs that the emulation must catch. An engine's process plants one before it starts."""

import ctypes
from unittest.mock import patch

from akv_client.identity.epochs import Epoch, Epochs
from akv_client.identity.weight_tracker import WeightTracker
from akv_client.vllm.scheduler import AkvScheduler
from akv_client.vllm.weights.monitor import WeightMonitor
from vllm.v1.kv_offload.cpu.engines.base import CopyBatch
from vllm.v1.kv_offload.cpu.worker import CPUOffloadingWorker

from bench.vllm.emulated.runtime import EmulatedStream


def trust_a_late_flush() -> None:
    """The connector keeps a store although the runner has written to its block before the flush."""
    patch("akv_client.vllm.support.runner_flushes_first", return_value=True).start()


def flush_without_waiting() -> None:
    """The model overwrites a reused block that a store has yet to copy."""
    patch.object(CPUOffloadingWorker, "make_compute_wait").start()


def copy_without_waiting_for_the_model() -> None:
    """A store copies a block that the model has yet to write."""
    patch.object(EmulatedStream, "wait_for_compute").start()


def report_loads_before_they_end() -> None:
    """The model reads a block that a load has yet to write."""
    done = EmulatedStream.done
    patch.object(EmulatedStream, "done", lambda stream: done(stream) or not stream._device_to_cpu).start()


def flip_a_loaded_bit() -> None:
    """A load damages the last byte of its first page."""
    submit = EmulatedStream.submit

    def submit_and_flip(stream: EmulatedStream, batch: CopyBatch, num_ops: int) -> None:
        submit(stream, batch, num_ops)
        if not stream._device_to_cpu:
            stream.synchronize()
            ctypes.c_uint8.from_address(int(batch.dst_ptrs[0]) + int(batch.sizes[0]) - 1).value ^= 1

    patch.object(EmulatedStream, "submit", submit_and_flip).start()


def overlook_update_calls() -> None:
    """Only a reset makes the connector look at the weights."""
    patch("akv_client.vllm.weights.update_calls.subscribe").start()


def overlook_plain_resets() -> None:
    """A reset of only the device's cache does not reach the connector."""
    patch.object(AkvScheduler, "_reset_device", lambda _, reset: reset()).start()


def identify_adapters_by_path() -> None:
    """An adapter counts as what its files hold when a request arrives."""
    patch("akv_client.vllm.weights.monitor.loaded_adapters", return_value={}).start()


def continue_from_stale_blocks() -> None:
    """Requests find the blocks of earlier weights in the engine's own caches."""
    current = Epochs.current

    def unsalted(epochs: Epochs, name: object, version: object) -> Epoch:
        epoch = current(epochs, name, version)
        epoch.salt = None
        return epoch

    patch.object(Epochs, "current", unsalted).start()


def store_before_the_checksum() -> None:
    """Running requests go on storing until the workers have reported an update."""
    patch.object(WeightTracker, "may_store", True).start()


def store_after_an_adapter_changed() -> None:
    """A worker sends the stores of a step that read other adapter files than the scheduler knew."""
    patch.object(WeightMonitor, "may_store", return_value=True).start()
