"""Serves a `MissLoad` on an emulated GPU in virtual time. Runs in a process of the `Emulator`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from typing_extensions import override

from bench.agents import seams
from bench.agents.client import SimulatedClient
from bench.agents.clock import Clock
from bench.vllm.emulated.config import EngineConfig, Gpu
from bench.vllm.emulated.engine import Engine
from bench.vllm.emulated.results import Stats
from tests.support.miss_load import MissLoad, create_gateway


def serve(config: EngineConfig, load: MissLoad, card_rate: float, directory: Path) -> tuple[float, Stats]:
    """Return the seconds until the last reply is complete, and the statistics once all stores have ended."""

    class TimedGpu(Gpu):
        @override
        def step_seconds(self, tokens: int) -> float:
            return load.gpu_seconds(tokens)

    clock = Clock()
    gateway = create_gateway(clock, card_rate)
    seams.install(clock, lambda: SimulatedClient(clock, gateway), scale=1, gpus=1)
    engine = Engine(replace(config, gpu=TimedGpu(checks=False)), directory)
    started_at = clock.now
    unfinished = {engine.submit(prompt, reply_tokens) for prompt, reply_tokens in load.generate()}
    while unfinished:
        engine.step()
        unfinished -= {reply.request_id for reply in engine.take_replies()}
    seconds = clock.now - started_at
    engine.wait_idle()
    return seconds, engine.stats()
