"""Engines and cards in virtual time, built from a `Setup`. A process can run only one simulation."""

from __future__ import annotations

import gc
import itertools
import json
import math
import mmap
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from unittest.mock import patch

from akv_client.attach.engines import attach
from akv_client.connector_options import VLLM_STAGING_BYTES

from akv.cli.sizing.report import Hardware
from bench.agents import seams
from bench.agents.client import SimulatedClient
from bench.agents.clock import Clock
from bench.agents.conversations import MAX_TOKENS
from bench.agents.disk_caches import direct_files_connector, disk_backend_connector
from bench.agents.engine import SimulatedEngine
from bench.agents.filesystem_tier import filesystem_connector
from bench.agents.gateway import Card, Cards, Gateway
from bench.agents.ideal_cache import ideal_connector
from bench.agents.links import Server
from bench.agents.models import model_of
from bench.agents.setups import (
    AKV,
    AKV_SYSTEMS,
    ALWAYS_LOAD,
    CPU_TIER,
    DIRECT_FILES,
    DISK_CACHES,
    FILESYSTEM_TIER,
    IDEAL,
    NETWORK,
    NO_CACHE,
    READ,
    SHARED_FILESYSTEM,
    WRITTEN,
    Figures,
    Setup,
)
from bench.agents.volume import Volume
from bench.vllm.emulated.config import EngineConfig, Gpu

# Garbage collection must be rare, because each collection traverses every token of every prompt.
_ALLOCATIONS_PER_COLLECTION = 100_000
# A third of the 450 GB/s of an H100's NVLink, which allows for the launches and for copying the pages.
_BROADCAST_BYTES_PER_SECOND = 150e9
_CHECK_SECONDS = 0.1
_TIMEOUT_SECONDS = 3600
_WORKER_POLL_SECONDS = 0.01


class Simulation:
    """The engines, cards and clock of one run. Bandwidth is unlimited until `limit_links` is called.

    Args:
        directory: The place for the engines' model files.
    """

    def __init__(self, setup: Setup, directory: Path) -> None:
        self.setup = setup
        self.model = model_of(setup)
        self.clock = Clock()
        self.random = random.Random(setup.seed)
        self._directory = directory
        self._numbers = itertools.count()
        self._engines: list[SimulatedEngine] = []
        self._gigabyte = 1e9 / self.model.emulated.scale
        self._tier_bytes = int(setup.tier_gib * 2**30 / self.model.emulated.scale)
        self._servers = [Server(self.clock) for _ in range(setup.engines)]
        self._volumes = [Volume(self.clock, server) for server in self._servers]
        if setup.system == SHARED_FILESYSTEM:
            for volume in self._volumes:
                volume.join(self._volumes)
        self._cards = Cards(self.clock, self._servers, setup.cards, setup.seed)
        self._cards.next_cards.extend(setup.placement)
        self._gateways = [
            Gateway(self._cards, server, has_peers=setup.engines > 1, memory_bytes=self._tier_bytes)
            for server in self._servers
        ]
        self._uses_cards = setup.system in AKV_SYSTEMS
        seams.install(self.clock, self._connect, self.model.emulated.scale, self.model.gpus)
        if self.model.has_identical_kv:
            seams.divide_loads()
        gc.set_threshold(_ALLOCATIONS_PER_COLLECTION)

    def limit_links(self, gbps: float) -> None:
        """Limit each drive to `gbps`, and also limit the cards' capacity, the network and the cores."""
        setup = self.setup
        gigabyte = self._gigabyte
        self._cards.set_rate(setup.drives_per_card * gbps * gigabyte)
        self._cards.set_capacity(setup.card_gib * 2**30 / self.model.emulated.scale)
        drives_per_engine = setup.drives / setup.engines
        for volume in self._volumes:
            volume.set_rates(drives_per_engine * gbps * gigabyte, setup.file_gbps * gigabyte)
        for server in self._servers:
            server.inbound.set_rate(setup.link_gbits / 8 * gigabyte)
            server.outbound.set_rate(setup.link_gbits / 8 * gigabyte)
            server.cpu.set_rate(setup.cores * gigabyte)

    def start_engine(self, system: str | None = None) -> SimulatedEngine:
        """Start an engine with the cache `system`, which defaults to the setup's system.

        Raises:
            ValueError: The model or the system cannot have the setup's block size.
        """
        system = system or self.setup.system
        emulated = self.model.emulated
        gpu = Gpu(
            checks=False,
            checkpoint_alignment=None,
            copy_bytes_per_second=self.model.copy_bytes_per_second / emulated.scale,
            broadcast_bytes_per_second=_BROADCAST_BYTES_PER_SECOND / emulated.scale,
            poll_seconds=_WORKER_POLL_SECONDS,
        )
        flags = {"max_model_len": MAX_TOKENS, "distributed_executor_backend": "uni"}
        directory = self._directory / f"model{next(self._numbers)}"
        with self._connector(system) as connector:
            config = EngineConfig(emulated.layout, emulated.blocks, connector, flags, gpu)
            engine = SimulatedEngine(config, directory, self.clock, self.model, self.setup.skip_seconds)
        block_tokens = emulated.layout.block_size
        if engine.block_bytes() != block_tokens * emulated.emulated_token_bytes:
            raise ValueError(f"{emulated.name} cannot have blocks of {block_tokens} tokens")
        has_cpu_tier = system in (CPU_TIER, FILESYSTEM_TIER, SHARED_FILESYSTEM)
        if has_cpu_tier and engine.block_bytes() % mmap.PAGESIZE:
            raise ValueError(
                f"vLLM would pad the emulated blocks of {block_tokens} tokens, and so cache fewer of them; "
                "use larger blocks, or the model dense-small-blocks"
            )
        self._engines.append(engine)
        return engine

    def store(self, prompts: Iterable[bytes]) -> None:
        """Put prompts on the cards, through an engine that is not measured. Call it before `limit_links`."""
        if not self._uses_cards:
            return
        engine = self.start_engine(AKV)
        for prompt in prompts:
            engine.send(prompt)
            self.run_until_idle()

    @contextmanager
    def warming_up(self) -> Iterator[None]:
        """Fill the running engines' caches within this context, before `limit_links`.

        The servers do not share their cards meanwhile, so that they start alike with and without sharing.

        Raises:
            RuntimeError: akv lost stores, so that the measurement would start with incomplete cards.
        """
        with ExitStack() as stack:
            for engine in self._engines:
                stack.enter_context(engine.large_steps())
            for gateway in self._gateways:
                stack.enter_context(patch.object(gateway, "has_peers", False))
            yield
        lost = self._sum_metric("akv_store_dropped_blocks") + self._sum_metric("akv_store_failed_blocks")
        if lost:
            raise RuntimeError(f"the warm-up lost the stores of {lost:.0f} blocks")
        # Otherwise a garbage collection of the whole simulation could count as a scheduler's CPU time.
        gc.freeze()

    def check_fingerprints(self) -> None:
        """Raise RuntimeError unless all of akv's engines have had one fingerprint, and so shared blocks."""
        fingerprints = self._cards.fingerprints
        if self._uses_cards and len(fingerprints) != 1:
            raise RuntimeError(f"the engines announced {len(fingerprints)} fingerprints: {fingerprints}")

    def run_until_idle(self) -> None:
        """Run until the requests that have arrived, and their stores, have finished."""
        self.run_until(lambda: all(engine.is_idle() for engine in self._engines))

    def run_until(self, condition: Callable[[], bool]) -> None:
        """Let time pass until a condition holds. Raises TimeoutError after a virtual hour."""
        for _ in range(math.ceil(_TIMEOUT_SECONDS / _CHECK_SECONDS)):
            if condition():
                return
            self.clock.sleep(_CHECK_SECONDS)
        raise TimeoutError(f"the engines are still busy after {_TIMEOUT_SECONDS} s of virtual time")

    def declined_loads(self) -> float:
        return self._sum_metric("akv_declined_loads")

    def gpu_wait_seconds(self) -> float:
        """Return the sum of the engines' `gpu_wait_seconds`."""
        return sum(engine.gpu_wait_seconds for engine in self._engines)

    def traffic(self) -> Figures:
        """Return the gigabits that all servers have received, and the gigabytes that their drives moved."""
        received = sum(server.inbound.carried for server in self._servers)
        drives: list[Card | Volume] = [*self._cards.all, *self._volumes]
        return {
            NETWORK: 8 * received / self._gigabyte,
            READ: sum(drive.reads.carried for drive in drives) / self._gigabyte,
            WRITTEN: sum(drive.writes.carried for drive in drives) / self._gigabyte,
        }

    @property
    def _starting_server(self) -> int:
        """The index of the server of the engine that is starting. The servers get engines in turn."""
        return len(self._engines) % self.setup.engines

    def _connect(self) -> SimulatedClient:
        return SimulatedClient(self.clock, self._gateways[self._starting_server])

    def _sum_metric(self, name: str) -> float:
        return sum(engine.stats().metrics[name] for engine in self._engines)

    def _disk_cache_connector(self, system: str) -> dict[str, object]:
        if not self.setup.model.startswith("dense"):
            raise ValueError("vLLM's disk caches without a CPU tier are simulated only for dense models")
        volume = self._volumes[self._starting_server]
        if system == DIRECT_FILES:
            return direct_files_connector(self.clock, volume, self.model.gpus)
        capacity = Hardware.drive_bytes * self.setup.drives / self.setup.engines / self.model.emulated.scale
        return disk_backend_connector(self.clock, volume, self.model.gpus, int(capacity))

    def _connector(self, system: str) -> AbstractContextManager[dict[str, object] | None]:
        """Return the context in which an engine starts, which yields its `--kv-transfer-config`."""
        if system == NO_CACHE:
            return nullcontext(None)
        if system == IDEAL:
            return nullcontext(ideal_connector())
        if system in DISK_CACHES:
            return nullcontext(self._disk_cache_connector(system))
        if system in (FILESYSTEM_TIER, SHARED_FILESYSTEM):
            return filesystem_connector(self.clock, self._volumes[self._starting_server], self._tier_bytes)
        if system == CPU_TIER:
            tier = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}
            size = {"cpu_bytes_to_use": self._tier_bytes}
            return nullcontext({**tier, "kv_connector_extra_config": size})
        options = {
            "staging_bytes": int(VLLM_STAGING_BYTES * self.model.gpus / self.model.emulated.scale),
            "always_load": system == ALWAYS_LOAD,
        }
        *_, config = attach(["vllm", "serve", "model"], {**options, **self.setup.options})
        return nullcontext(json.loads(config))
