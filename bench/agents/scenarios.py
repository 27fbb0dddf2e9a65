"""The traffic of each scenario, and the figures that it yields. Every function runs one simulation."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean

from akv.cli.replay.synthetic_agents import generate_agents
from akv.cli.replay.trace import read_conversations
from bench.agents import setups
from bench.agents.conversations import MAX_TOKENS, Corpus, Message, Session
from bench.agents.engine import Exchange, SimulatedEngine
from bench.agents.routers import Router, create_router
from bench.agents.setups import Figures, Setup
from bench.agents.simulation import Simulation
from bench.measure import percentile

_UNMEASURED_FRACTION = 1 / 4
_WARM_TOKENS = 20_000
_USER_PROMPT_TOKENS = 500
_SLOWDOWN_AFTER_SECONDS = 2


def agents(simulation: Simulation) -> Figures:
    """Run a closed-loop load: each session waits for its reply, pauses, and sends its next turn.

    Requests that complete in the first quarter of the run are not measured.
    """
    setup = simulation.setup
    clock = simulation.clock
    conversations = read_conversations(setup.trace) if setup.trace else generate_agents()
    corpus = Corpus(conversations, simulation.model.emulated.layout.block_size)
    sessions = [Session(corpus, f"{setup.seed} {number}") for number in range(setup.users)]
    engines = [simulation.start_engine() for _ in range(setup.engines)]
    router = create_router(setup.routing, engines, setup.seed)

    with simulation.warming_up():
        _fill_caches(simulation, engines, sessions, router)
    simulation.limit_links(setup.gbps)
    if setup.charge_cpu:
        for engine in engines:
            engine.charge_scheduler_cpu()

    ended: list[Exchange] = []

    def plan_turn(number: int) -> None:
        message = sessions[number].next_message()
        clock.call_later(message.pause, partial(send, number, message))

    def send(number: int, message: Message) -> None:
        index = router.choose(number, message.prompt)
        router.record(number, message.prompt, index)
        engines[index].send(message.prompt, message.reply_tokens, partial(on_end, number))

    def on_end(number: int, exchange: Exchange) -> None:
        ended.append(exchange)
        plan_turn(number)

    for number in range(len(sessions)):
        plan_turn(number)
    return _measure_agents(simulation, ended)


def _measure_agents(simulation: Simulation, ended: list[Exchange]) -> Figures:
    """Run the simulation, and summarize the completed requests, which the sessions append to `ended`."""
    setup = simulation.setup
    clock = simulation.clock
    clock.sleep(_UNMEASURED_FRACTION * setup.seconds)
    ended.clear()
    declined_before = simulation.declined_loads()
    gpu_wait_before = simulation.gpu_wait_seconds()
    traffic_before = simulation.traffic()
    seconds = (1 - _UNMEASURED_FRACTION) * setup.seconds
    clock.sleep(seconds)
    if not ended:
        raise ValueError(f"no request ended within {setup.seconds:g} s; simulate more seconds")
    waits = [exchange.ttft for exchange in ended]
    figures = {
        setups.REQUESTS: len(ended) / seconds,
        setups.TTFT_P50: percentile(waits, 50),
        setups.TTFT_P99: percentile(waits, 99),
        setups.PER_TOKEN: _milliseconds_per_token(ended, clock.now),
        setups.LATENCY: fmean(exchange.latency for exchange in ended),
        setups.COMPUTED: _computed_percent(ended),
        setups.DECLINED: simulation.declined_loads() - declined_before,
    }
    for quantity, total in simulation.traffic().items():
        figures[quantity] = (total - traffic_before[quantity]) / (seconds * setup.engines)
    if setup.charge_cpu:
        gpu_wait = simulation.gpu_wait_seconds() - gpu_wait_before
        figures[setups.GPU_WAIT] = 100 * gpu_wait / (seconds * setup.engines)
    return figures


def cold(simulation: Simulation) -> Figures:
    """Hits arrive together at an engine that has just started, whose connector has measured no throughput."""
    engine, prompts = _start_with_hits(simulation)
    hits = [engine.send(prompt) for prompt in prompts]
    simulation.run_until_idle()
    return _hit_figures(simulation, hits)


def slowdown(simulation: Simulation) -> Figures:
    """The cards slow down to `later_gbps` two seconds after the hits have arrived."""
    engine, prompts = _start_with_hits(simulation, warm=True)
    hits = [engine.send(prompt) for prompt in prompts]
    simulation.clock.sleep(_SLOWDOWN_AFTER_SECONDS)
    simulation.limit_links(simulation.setup.later_gbps)
    _run_until_ended(simulation, hits)
    return _hit_figures(simulation, hits)


def mixed(simulation: Simulation) -> Figures:
    """Long hits arrive at even intervals among short new prompts, whose tokens cost less."""
    engine, prompts = _start_with_hits(simulation)
    new = _plan_misses(simulation, engine)
    hits = _send_evenly(simulation, engine, prompts)
    _run_until_ended(simulation, hits + new)
    return _hit_figures(simulation, hits) | {
        setups.MISS_TTFT: fmean(exchange.ttft for exchange in new),
        setups.LATENCY: fmean(exchange.latency for exchange in hits + new),
    }


def decoding(simulation: Simulation) -> Figures:
    """Hits arrive at even intervals while users decode continuously. Recomputing a hit stalls all users."""
    engine, prompts = _start_with_hits(simulation, warm=True)
    users = [
        engine.send(simulation.random.randbytes(_USER_PROMPT_TOKENS), MAX_TOKENS // 4)
        for _ in range(simulation.setup.users)
    ]
    hits = _send_evenly(simulation, engine, prompts)
    _run_until_ended(simulation, hits)
    return _hit_figures(simulation, hits) | {
        setups.PER_TOKEN: _milliseconds_per_token(users, simulation.clock.now)
    }


def misses(simulation: Simulation) -> Figures:
    """New prompts arrive at random, and nothing is ever reused."""
    engine = simulation.start_engine()
    _warm(simulation, engine)
    simulation.limit_links(simulation.setup.gbps)
    new = _plan_misses(simulation, engine)
    simulation.clock.sleep(simulation.setup.seconds)
    _run_until_ended(simulation, new)
    waits = [exchange.ttft for exchange in new]
    return {
        setups.TTFT_P50: percentile(waits, 50),
        setups.MISS_TTFT: fmean(waits),
        setups.LATENCY: fmean(exchange.latency for exchange in new),
    }


_SCENARIOS: dict[str, Callable[[Simulation], Figures]] = {
    scenario.__name__: scenario for scenario in (agents, cold, slowdown, mixed, decoding, misses)
}


def run(setup: Setup, directory: Path) -> Figures:
    """Run a setup's scenario. The calling process stays in virtual time, and cannot be reused."""
    simulation = Simulation(setup, directory)
    figures = _SCENARIOS[setup.scenario](simulation)
    simulation.check_fingerprints()
    return figures


def _fill_caches(
    simulation: Simulation, engines: Sequence[SimulatedEngine], sessions: Sequence[Session], router: Router
) -> None:
    """Run each session's most recent turns, each on a different engine, so that no cache starts empty."""
    for turns_ago in range(router.engines_per_session, 0, -1):
        for number, session in enumerate(sessions):
            if prompt := session.earlier_prompt(turns_ago):
                index = (number + turns_ago - 1) % len(engines)
                router.record(number, prompt, index)
                engines[index].send(prompt)
        simulation.run_until_idle()


def _start_with_hits(simulation: Simulation, *, warm: bool = False) -> tuple[SimulatedEngine, list[bytes]]:
    """Store prompts, and return a new engine and the prompts."""
    setup = simulation.setup
    prompts = [simulation.random.randbytes(setup.tokens) for _ in range(setup.hits)]
    simulation.store(prompts)
    engine = simulation.start_engine()
    if warm:
        _warm(simulation, engine)
    simulation.limit_links(setup.gbps)
    return engine, prompts


def _warm(simulation: Simulation, engine: SimulatedEngine) -> None:
    """Run one prompt, so that the connector measures the GPU's prefill rate."""
    engine.send(simulation.random.randbytes(_WARM_TOKENS))
    simulation.run_until_idle()


def _plan_misses(simulation: Simulation, engine: SimulatedEngine) -> list[Exchange]:
    """Return a list to which new prompts are added as they arrive, within the setup's `seconds`."""
    setup = simulation.setup
    exchanges: list[Exchange] = []

    def send(prompt: bytes) -> None:
        exchanges.append(engine.send(prompt, setup.reply_tokens))

    for _ in range(math.ceil(setup.per_second * setup.seconds)):
        prompt = simulation.random.randbytes(setup.miss_tokens)
        simulation.clock.call_later(simulation.random.uniform(0, setup.seconds), partial(send, prompt))
    return exchanges


def _send_evenly(simulation: Simulation, engine: SimulatedEngine, prompts: Sequence[bytes]) -> list[Exchange]:
    """Divide the setup's `seconds` into equal intervals, and send one prompt early in each interval."""
    interval = simulation.setup.seconds / len(prompts)
    exchanges = []
    for prompt in prompts:
        simulation.clock.sleep(interval / 5)
        exchanges.append(engine.send(prompt))
        simulation.clock.sleep(interval * 4 / 5)
    return exchanges


def _run_until_ended(simulation: Simulation, exchanges: Sequence[Exchange]) -> None:
    simulation.run_until(lambda: all(exchange.ended_at < math.inf for exchange in exchanges))


def _hit_figures(simulation: Simulation, hits: Sequence[Exchange]) -> Figures:
    return {
        setups.HIT_TTFT: fmean(exchange.ttft for exchange in hits),
        setups.COMPUTED: _computed_percent(hits),
        setups.DECLINED: simulation.declined_loads(),
    }


def _computed_percent(exchanges: Sequence[Exchange]) -> float:
    computed = sum(exchange.computed for exchange in exchanges)
    return 100 * computed / sum(exchange.prompt_tokens for exchange in exchanges)


def _milliseconds_per_token(exchanges: Sequence[Exchange], now: float) -> float:
    seconds = sum(min(now, exchange.ended_at) - exchange.first_token_at for exchange in exchanges)
    return 1e3 * seconds / max(1, sum(exchange.generated - 1 for exchange in exchanges))
