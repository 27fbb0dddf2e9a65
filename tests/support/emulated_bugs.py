"""Bugs that the emulation must detect.

Each function injects the bug that its docstring describes, in an engine's process before the engine starts.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from akv_client.compat.hooks import wrap
from akv_client.vllm import compat
from akv_client.vllm.chunks.geometry import Geometry, Slice
from akv_client.vllm.messages import Step
from akv_client.vllm.request_keys import RequestIdentifier
from akv_client.vllm.scheduler import AkvScheduler
from akv_client.vllm.staging.host_buffers import Buffers, Fence
from akv_client.vllm.staging.jobs import SKIPPED, Batch
from akv_client.vllm.stores import Stores
from akv_client.vllm.weights.epochs import Epoch, Epochs
from akv_client.vllm.weights.monitor import WeightMonitor
from akv_client.vllm.weights.tracker import WeightTracker, _State

from bench.vllm.emulated.broadcaster import EmulatedBroadcaster
from bench.vllm.emulated.copier import EmulatedCopier
from bench.vllm.emulated.device import Device
from tests.support.emulated_hooks import keep_hashes_in_the_tier


def _release_all(stores: Stores) -> None:
    for store in stores._stores.values():
        stores._release(store)


def store_without_holding_blocks() -> None:
    """The model overwrites a reused block that a store has yet to copy."""

    def create_and_release(create: Callable[..., bool], stores: Stores, *args: object) -> bool:
        is_created = create(stores, *args)
        _release_all(stores)
        return is_created

    wrap(Stores, "_create_job", create_and_release)


def reset_without_taking_blocks_again() -> None:
    """A reset releases the blocks of in-flight stores, so the model can overwrite them before the copy."""

    def release_and_reset(stores: Stores, reset: Callable[[], bool]) -> bool:
        _release_all(stores)
        return reset()

    patch.object(Stores, "reset_device", release_and_reset).start()


def copy_without_the_fence() -> None:
    """A store copies a block that the device has yet to compute."""
    reached: Fence = Future()
    reached.set_result(None)
    patch("akv_client.vllm.staging.copier.record_fence", return_value=reached).start()


def store_in_the_step_that_computes() -> None:
    """A store copies a block before it is computed, because the store's fence precedes the step."""

    def send_at_once(end_step: Callable[..., Step], scheduler: AkvScheduler, *args: object) -> Step:
        step = end_step(scheduler, *args)
        step.stores += scheduler.stores.take_jobs()
        step.writers = scheduler._writers
        return step

    wrap(AkvScheduler, "end_step", send_at_once)


def report_loads_before_they_end() -> None:
    """The model reads a block that a load has yet to write."""

    def copy_in_the_background(copy: Callable[..., Any], copier: EmulatedCopier, *args: object) -> Any:
        result = copy(copier, *args)
        if not copier.to_device:
            return result
        done: Future[None] = Future()
        done.set_result(None)
        return done

    wrap(EmulatedCopier, "copy", copy_in_the_background)


def load_without_skipping_blocks() -> None:
    """A load writes the beginning of a chunk where the part after a local hit belongs."""

    def copy_from_the_start(copy: Callable[..., Any], buffers: Buffers, batch: Batch, *args: object) -> Any:
        blocks = [block for block in batch.blocks if block != SKIPPED]
        return copy(buffers, replace(batch, blocks=blocks), *args)

    wrap(Buffers, "copy", copy_from_the_start)


def skip_broadcasts() -> None:
    """Each rank has only its own share of a divided load."""
    patch.object(EmulatedBroadcaster, "broadcast").start()


def skip_broadcasts_on_one_rank() -> None:
    """The other ranks would wait forever."""

    def unless_second(broadcast: Callable[..., None], *args: object) -> None:
        if Device.current.rank != 1:
            broadcast(*args)

    wrap(EmulatedBroadcaster, "broadcast", unless_second)


def flip_a_loaded_bit() -> None:
    """A load damages the last byte of its last page."""
    run = EmulatedCopier._run

    def flip_and_run(
        copier: EmulatedCopier, kv_slice: Slice, blocks: Sequence[int], host: list[memoryview]
    ) -> None:
        host[-1][-1] ^= copier.to_device
        run(copier, kv_slice, blocks, host)

    patch.object(EmulatedCopier, "_run", flip_and_run).start()


def store_what_a_sibling_knows_by_old_hashes() -> None:
    """A request is stored although vLLM's CPU tier saw it before its salt changed."""

    def create_alone(create: Callable[..., None], identifier: RequestIdentifier, *args: object) -> None:
        create(identifier, *args)
        identifier._has_siblings = False

    keep_hashes_in_the_tier()
    wrap(RequestIdentifier, "__init__", create_alone)


def overlook_update_calls() -> None:
    """The connector ignores update calls, and checks the weights only after a reset."""
    patch("akv_client.vllm.weights.update_calls.subscribe").start()


def overlook_plain_resets() -> None:
    """A reset of only the device's cache does not reach the connector."""
    patch.object(AkvScheduler, "_reset_device", lambda _, reset: reset()).start()


def identify_adapters_by_path() -> None:
    """An adapter is identified by its files when a request arrives, not by what the engine has loaded."""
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
    """The scheduler binds requests and sends stores before the workers have reported their checksums."""

    def skip_verification(read: Callable[..., _State], *arguments: object) -> _State:
        state = read(*arguments)
        return _State.VERIFIED if state is _State.VERIFYING else state

    wrap(WeightTracker, "_state", skip_verification)


def store_after_an_adapter_changed() -> None:
    """A worker stores KV that it computed with other adapter files than the scheduler expected."""
    patch.object(WeightMonitor, "may_store", return_value=True).start()


def forget_the_last_layer() -> None:
    """The connector neither stores nor restores the last layer of each group."""

    def without_last(layer_specs: Callable[..., dict[str, object]], *args: object) -> dict[str, object]:
        return dict(list(layer_specs(*args).items())[:-1])

    wrap(compat, "layer_specs", without_last)


def copy_only_eight_layers() -> None:
    """The connector neither stores nor restores the layers of a group that follow its eighth."""

    def first_eight(layer_specs: Callable[..., dict[str, object]], *args: object) -> dict[str, object]:
        return dict(list(layer_specs(*args).items())[:8])

    wrap(compat, "layer_specs", first_eight)


def forget_layer_100() -> None:
    """The connector skips one decoder layer, which only the deepest released models have."""

    def without_it(layer_specs: Callable[..., dict[str, object]], *args: object) -> dict[str, object]:
        return {name: spec for name, spec in layer_specs(*args).items() if ".100." not in name}

    wrap(compat, "layer_specs", without_it)


def store_sharded_layers_once() -> None:
    """Every rank restores the first rank's heads."""
    patch.object(compat, "layer_shards", return_value=1).start()


def store_equal_layers_on_every_rank() -> None:
    """Each rank stores its own copy of a replicated layer."""
    patch.object(
        compat, "layer_shards", lambda config, _: config.parallel_config.tensor_parallel_size
    ).start()


def restore_the_last_token_beside_a_ring() -> None:
    """A hit covers a whole prompt, so vLLM steps back one token, and reads a ring that nobody has filled."""
    patch.object(Geometry, "resumes_anywhere", new=True).start()


def store_nothing() -> None:
    """No request ever hits."""
    patch.object(Stores, "_can_store", return_value=False).start()
