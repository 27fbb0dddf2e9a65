"""Serves a `MissLoad` with a real model in virtual time, and prints the seconds of each run.

Runs in the engines' environment, with any vLLM release. The argument is a JSON list of `main`'s arguments.
"""

from __future__ import annotations

import json
import multiprocessing
import sys
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from typing import Any
from unittest.mock import patch

from akv_client.compat.hooks import wrap
from akv_client.vllm.staging import copier
from vllm import LLM, SamplingParams
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.scheduler import Scheduler

from bench.agents import virtual_time
from bench.agents.client import SimulatedClient
from bench.agents.clock import Clock
from tests.support.miss_load import MissLoad, create_gateway

_POLL_SECONDS = 0.001
# Only this fraction of the generated tokens is timed. The rest depends on which long reply starts last, and
# older releases reorder the requests that a connector defers.
_MEASURED_FRACTION = 0.8


def _completed(*_: object) -> Future[None]:
    future: Future[None] = Future()
    future.set_result(None)
    return future


def _time_steps(clock: Clock, load: MissLoad) -> list[float]:
    """Let each step take a GPU's time, during which vLLM schedules the next step. Copies take no time.

    Returns:
        A list to which each step adds its end time, once for each of its requests.
    """
    busy_until = clock.now
    token_times: list[float] = []

    def schedule(original: Callable[..., SchedulerOutput], *args: object) -> SchedulerOutput:
        nonlocal busy_until
        step = original(*args)
        clock.sleep(max(0, busy_until - clock.now))
        tokens = step.total_num_scheduled_tokens
        busy_until = clock.now + (load.gpu_seconds(tokens) if tokens else _POLL_SECONDS)
        token_times.extend([busy_until] * len(step.num_scheduled_tokens))
        return step

    wrap(Scheduler, "schedule", schedule)
    patch.object(copier, "record_fence", _completed).start()
    patch.object(copier.Copier, "copy", _completed).start()
    return token_times


def _serve(arguments: dict[str, Any], load: MissLoad, card_rate: float) -> float:
    clock = Clock()
    gateway = create_gateway(clock, card_rate)
    virtual_time.install(clock, lambda: SimulatedClient(clock, gateway))
    token_times = _time_steps(clock, load)
    engine = LLM(**arguments)
    requests = load.generate()
    prompts = [{"prompt_token_ids": list(prompt)} for prompt, _ in requests]
    settings = [SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True) for _, tokens in requests]
    started_at = clock.now
    engine.generate(prompts, settings, use_tqdm=False)
    return token_times[int(_MEASURED_FRACTION * len(token_times))] - started_at


def main(runs: list[dict[str, Any]], load: list[Any], card_rate: float) -> None:
    """Serve the load once for each of the `runs`, which are the arguments of an `LLM`."""
    results = []
    for arguments in runs:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            results.append(pool.submit(_serve, arguments, MissLoad(*load), card_rate).result())
    print("results:", json.dumps(results), flush=True)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
