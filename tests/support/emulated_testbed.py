"""Starts emulated vLLM engines with `AkvConnector` on a local cluster."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal
from uuid import uuid4

from akvcli.local import LocalCluster
from bench.vllm.emulated.client import Emulator
from bench.vllm.emulated.config import EngineConfig, Gpu
from bench.vllm.emulated.layouts import Layout
from bench.vllm.server import connector_config
from tests.support.engine_testbed import TIMEOUTS, EngineTestbed, assert_no_exception

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

IoPath = Literal["pool", "staged"]
IO_PATHS: tuple[IoPath, ...] = ("pool", "staged")

_LOG_LINES = {"pool": "host pool", "staged": "staging buffer"}
_MAX_MODEL_LEN = 4096


class EmulatedTestbed(EngineTestbed):
    """The engines of one test. They share blocks with each other, but not with those of other tests.

    Attributes:
        timeouts: Connector options that keep a slow machine from causing misses. Clear them for the defaults.
    """

    def __init__(self, cluster: LocalCluster, emulator: Emulator, directory: Path) -> None:
        super().__init__(cluster, directory)
        self.timeouts = dict(TIMEOUTS)
        self._emulator = emulator
        self._model_id = uuid4().hex
        self._cleanup = ExitStack()
        self._logs: dict[Engine, Path] = {}

    def engine(
        self,
        layout: Layout,
        path: IoPath = "pool",
        *,
        ranks: int = 1,
        blocks: int = 2048,
        host_blocks: int | None = None,
        options: Mapping[str, object] | None = None,
        flags: Mapping[str, object] | None = None,
        gpu: Gpu | None = None,
        role: str = "kv_both",
        gateway: int = 0,
        kv_events: bool = False,
        setup: str | None = None,
        weights: int = 0,
    ) -> Engine:
        """Start an engine that lives until the end of the test, and check that it chose `path`.

        Args:
            ranks: The tensor parallel size.
            blocks: Size of the device's KV cache.
            host_blocks: Host memory in blocks of all ranks. The default is the device's size for a pool, and
                the automatic size for staging buffers, which the engine then needs because it spans nodes.
            options: The connector's options.
            flags: vLLM's engine arguments.
            setup: See `Emulator.engine`.
            weights: The version of the checkpoint.
        """
        all_flags = {"tensor_parallel_size": ranks, "max_model_len": _MAX_MODEL_LEN, **(flags or {})}
        config = EngineConfig(
            layout, blocks, flags=all_flags, gpu=gpu or Gpu(), kv_events=kv_events, weights=weights
        )
        if path == "staged" and host_blocks is None:
            config = replace(config, spans_nodes=True)
            host_bytes = 0
        else:
            with self._emulator.engine(config, self.directory / "sizing.log") as plain:
                host_bytes = (host_blocks or blocks) * ranks * plain.block_bytes()
        connector = self.connector(gateway, {"cpu_bytes_to_use": host_bytes, **(options or {})}) | {
            "kv_role": role
        }
        engine = self.start(replace(config, connector=connector), setup)
        assert _LOG_LINES[path] in self.read_log(engine), f"another I/O path; see {self._logs[engine]}"
        return engine

    def connector(self, gateway: int = 0, options: Mapping[str, object] | None = None) -> dict[str, object]:
        """Return akv's `--kv-transfer-config` for this test."""
        defaults = {"socket": str(self.cluster.gateways[gateway].socket), "model_id": self._model_id}
        return connector_config(**{**defaults, **self.timeouts, **(options or {})})

    def start(self, config: EngineConfig, setup: str | None = None) -> Engine:
        """Start an engine with any connector, or none."""
        log_file = self.directory / f"engine{len(self._logs)}.log"
        engine = self._cleanup.enter_context(self._emulator.engine(config, log_file, setup))
        self._logs[engine] = log_file
        return engine

    def read_log(self, engine: Engine) -> str:
        return self._logs[engine].read_text()

    def evict(self, engine: Engine) -> None:
        """Finish the engine's stores, and leave its blocks only on the cards."""
        engine.wait_idle()
        assert engine.reset()

    def assert_clean(self, engine: Engine) -> None:
        """Require that the engine becomes idle, holds nothing of its requests, and logged no exception."""
        engine.wait_idle()
        leaks = engine.leaks()
        assert not leaks, f"{len(leaks)} leaks, such as {leaks[:5]}"
        assert_no_exception(self.read_log(engine), marker="Traceback")

    def close(self) -> None:
        self._cleanup.close()
