"""Starts emulated vLLM engines with `AkvConnector` on a local cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from akv_client.connector_options import VLLM_STAGING_BYTES

from akv.cli.local import LocalCluster, LocalGateway
from bench.vllm.emulated.client import Emulator
from bench.vllm.emulated.config import EngineConfig, Gpu
from bench.vllm.emulated.layouts import Layout
from bench.vllm.server import connector_config, offloading_config
from tests.support.engine_testbed import TIMEOUTS, EngineTestbed, assert_no_exception

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

CPU_TIER = offloading_config(16 << 20)
# The same code as `CPU_TIER`, but akv knows nothing about a connector that comes with a module.
FOREIGN = CPU_TIER | {
    "kv_connector_module_path": "vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector"
}
# Chunks of one block and small staging buffers, so that a short prompt takes many transfers.
SMALL_CHUNKS = {"chunk_tokens": 1, "staging_bytes": 4 << 20}
_MAX_MODEL_LEN = 4096
# Allocating the default staging buffers takes far longer than starting an engine. The testbed therefore
# scales the buffers down, as the layouts scale down the values, unless a test passes `FULL_STAGING`.
_STAGING = {"staging_bytes": 8 << 20}
FULL_STAGING = {"staging_bytes": VLLM_STAGING_BYTES}


class EmulatedTestbed(EngineTestbed):
    """The engines of one test. They share blocks with each other, but not with those of other tests.

    Attributes:
        timeouts: Connector options that keep a slow machine from causing misses. Clear them for the defaults.
        options: Further connector options for every engine of the test.
    """

    def __init__(self, cluster: LocalCluster, emulator: Emulator, directory: Path) -> None:
        super().__init__(cluster, directory)
        self.timeouts = dict(TIMEOUTS)
        self.options: dict[str, object] = {}
        self._emulator = emulator
        self._model_id = uuid4().hex
        self._cleanup = ExitStack()
        self._logs: dict[Engine, Path] = {}

    def engine(
        self,
        layout: Layout,
        *,
        ranks: int = 1,
        blocks: int = 2048,
        sibling: Mapping[str, object] | None = None,
        options: Mapping[str, object] | None = None,
        flags: Mapping[str, object] | None = None,
        gpu: Gpu | None = None,
        role: str = "kv_both",
        gateway: int = 0,
        kv_events: bool = False,
        setup: str | None = None,
        setup_args: tuple[object, ...] = (),
        weights: int = 0,
    ) -> Engine:
        """Start an engine that lives until the end of the test.

        Args:
            ranks: The tensor parallel size.
            blocks: Size of the device's KV cache.
            sibling: A connector that comes before akv in a `MultiConnector`, such as `CPU_TIER`.
            options: The connector's options. Chunks, checkpoints and loads have the product's defaults.
            flags: vLLM's engine arguments.
            setup: See `Emulator.engine`.
            weights: The version of the checkpoint.
        """
        defaults = {"socket": str(self.cluster.gateways[gateway].socket), "model_id": self._model_id}
        all_options = {**defaults, **_STAGING, **self.timeouts, **self.options, **(options or {})}
        connector = connector_config(**all_options) | {"kv_role": role}
        if sibling:
            children = [sibling, connector]
            connector = {
                "kv_connector": "MultiConnector",
                "kv_role": role,
                "kv_load_failure_policy": "recompute",
                "kv_connector_extra_config": {"connectors": children, "load_policy": "range_aware"},
            }
        all_flags = {"tensor_parallel_size": ranks, "max_model_len": _MAX_MODEL_LEN, **(flags or {})}
        config = EngineConfig(layout, blocks, connector, all_flags, gpu or Gpu(), kv_events, weights)
        return self.start(config, setup, setup_args)

    def start(
        self, config: EngineConfig, setup: str | None = None, setup_args: tuple[object, ...] = ()
    ) -> Engine:
        """Start an engine with any connector, or none."""
        log_file = self.directory / f"engine{len(self._logs)}.log"
        engine = self._cleanup.enter_context(self._emulator.engine(config, log_file, setup, setup_args))
        self._logs[engine] = log_file
        return engine

    def read_log(self, engine: Engine) -> str:
        return self._logs[engine].read_text()

    def step_until(self, engine: Engine, condition: Callable[[], object], description: str) -> None:
        """Run an engine's steps until `condition` is true."""

        def step() -> object:
            engine.step()
            return condition()

        self.cluster.wait_until(step, description)

    def evict(self, engine: Engine) -> None:
        """Finish the engine's stores, and leave its blocks only on the cards."""
        engine.wait_idle()
        self.wait_for_backlog()
        assert engine.reset()

    def assert_clean(self, engine: Engine) -> None:
        """Require that the engine becomes idle, leaks no blocks or request state, and logged no exception."""
        engine.wait_idle()
        leaks = engine.leaks()
        assert not leaks, f"{len(leaks)} leaks, such as {leaks[:5]}"
        assert_no_exception(self.read_log(engine), marker="Traceback")

    def close(self) -> None:
        self._cleanup.close()

    def _count_sessions(self, gateway: LocalGateway) -> int:
        # Before the test's first engine, any session belongs to a killed engine of the previous test.
        return super()._count_sessions(gateway) if self._logs else 0
