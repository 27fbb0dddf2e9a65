"""Engines and cards in virtual time, built from a `Setup`. A process can run only one simulation."""

from __future__ import annotations

import gc
import itertools
import math
import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

from bench.agents import seams
from bench.agents.cards import Cards
from bench.agents.clock import Clock
from bench.agents.conversations import MAX_TOKENS
from bench.agents.engine import SimulatedEngine
from bench.agents.models import host_bytes, model_of
from bench.agents.setups import AKV, ALWAYS_LOAD, HOST, LIMIT, NO_CACHE, Setup
from bench.overload.models import COPY_BYTES_PER_SECOND
from bench.vllm.emulated.config import EngineConfig, Gpu

_ALLOCATIONS_PER_COLLECTION = 100_000  # Each collection walks through every token of every prompt.
_CHECK_SECONDS = 0.1
_TIMEOUT_SECONDS = 3600
# A worker with a process of its own polls while the GPU runs. Only staged transfers depend on that.
_EXECUTORS = {"pool": "uni", "staged": "mp"}
_WORKER_POLL_SECONDS = 0.01


class Simulation:
    """The links are unlimited until `limit_links`.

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
        self._card_count = 1 if setup.system == LIMIT else setup.cards
        self._cards = Cards(self.clock, self._card_count, setup.seed)
        if self._card_count > 1:
            self._cards.next_cards.extend(setup.placement)
        seams.install(self.clock, self._cards, self.model.emulated.scale)
        gc.set_threshold(_ALLOCATIONS_PER_COLLECTION)

    def limit_links(self, gbps: float) -> None:
        total = self.setup.cards * gbps * 1e9 / self.model.emulated.scale
        self._cards.set_rate(total / self._card_count)

    def start_engine(self, system: str | None = None) -> SimulatedEngine:
        """Start an engine of the setup's system, or of another."""
        setup = self.setup
        emulated = self.model.emulated
        gpu = Gpu(
            checks=False,
            checkpoint_alignment=None,
            copy_bytes_per_second=COPY_BYTES_PER_SECOND / emulated.scale,
            poll_seconds=_WORKER_POLL_SECONDS,
        )
        flags = {"max_model_len": MAX_TOKENS, "distributed_executor_backend": _EXECUTORS[setup.path]}
        system = system or setup.system
        config = EngineConfig(emulated.layout, emulated.blocks, self._connector(system), flags, gpu)
        config = replace(config, spans_nodes=setup.path == "staged" and system != HOST)
        directory = self._directory / f"model{next(self._numbers)}"
        engine = SimulatedEngine(config, directory, self.clock, self.model, setup.skip_seconds)
        if engine.block_bytes() != emulated.layout.block_size * emulated.emulated_token_bytes:
            raise ValueError(f"{emulated.name} cannot have blocks of {emulated.layout.block_size} tokens")
        self._engines.append(engine)
        return engine

    def store(self, prompts: Iterable[bytes]) -> None:
        """Put prompts on the cards, through an engine that is not measured. Call it before `limit_links`."""
        if self.setup.system in (NO_CACHE, HOST):
            return
        engine = self.start_engine(AKV)
        for prompt in prompts:
            engine.send(prompt)
            self.run_until_idle()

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
        return sum(engine.stats().metrics["akv_declined_loads"] for engine in self._engines)

    def _connector(self, system: str) -> dict[str, object] | None:
        if system == NO_CACHE:
            return None
        options: dict[str, object] = {
            "cpu_bytes_to_use": int(host_bytes(self.setup) / self.model.emulated.scale)
        }
        connector = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}
        if system != HOST:
            connector["kv_connector_module_path"] = "akv_client.vllm"
            options |= {"always_load": system in (ALWAYS_LOAD, LIMIT), **self.setup.options}
        return {**connector, "kv_connector_extra_config": options}
