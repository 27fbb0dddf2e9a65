"""Stores prompts with an architecture's KV groups, and restores them in a second engine."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from akv_client.vllm.chunks.geometry import round_up

from akv.cli.local import LocalCluster
from bench.vllm.emulated.client import Emulator, temporary_emulator
from bench.vllm.emulated.config import EngineConfig, Gpu
from bench.vllm.emulated.layouts import VOCABULARY, Depth
from bench.vllm.server import connector_config
from tests.support.engine_testbed import ALWAYS_LOAD, GATEWAY_SETTINGS
from tests.support.model_table.architectures import Architecture
from tests.support.model_table.logs import check_log, read_chunk_tokens
from tests.support.model_table.results import Cache, Chunks, LayoutCheckError, Refused

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

_CARD_BYTES = 3 << 30
_FULL_SIZE_CARD_BYTES = 8 << 30
# Repeating a model's layers can make a value larger than any released model's, and than the default limit.
_DEEP_SETTINGS = {"max_value_size": 512 << 20}
_OPTIONS = ALWAYS_LOAD | {"staging_bytes": 32 << 20, "lookup_timeout": 30, "io_timeout": 60}
_OWN_REQUESTS = 3  # The engine without a connector has blocks for this many requests of the maximum length.
_REPLY_TOKENS = 40
_BRANCH = "a branch"
_NEXT_TURN = "a next turn"


@dataclass(frozen=True)
class _Prompts:
    """The prompts that the first engine stores, and by case the prompts that must hit afterwards."""

    stored: list[list[int]]
    first_turn: list[int]
    repeated: dict[str, list[int]]

    def store(self, engine: Engine) -> dict[str, list[int]]:
        """Run the prompts to store, and return all prompts that must hit."""
        for prompt in self.stored:
            engine.complete(prompt)
        reply = engine.complete(self.first_turn, _REPLY_TOKENS).token_ids
        return self.repeated | {_NEXT_TURN: self.first_turn + reply + [0] * _REPLY_TOKENS}


def _create_prompts(chunk_tokens: int, window: int) -> _Prompts:
    """Create prompts that share a stem, which fills the longest window, and then differ for some chunks."""
    generator = random.Random(0)
    stem = generator.choices(range(VOCABULARY), k=round_up(window, chunk_tokens))

    def extend(prefix: list[int], chunks: int, tokens: int) -> list[int]:
        return prefix + generator.choices(range(VOCABULARY), k=chunks * chunk_tokens + tokens)

    lengths = {
        "just below a chunk's boundary": extend(stem, 3, -1),
        "at a chunk's boundary": extend(stem, 3, 0),
        "just above a chunk's boundary": extend(stem, 3, 1),
    }
    trunk = extend(stem, 2, 7)
    return _Prompts(
        stored=[*lengths.values(), extend(trunk, 1, 0), extend(trunk, 1, 0)],
        first_turn=extend(stem, 2, -_REPLY_TOKENS // 2),  # The reply crosses a chunk's boundary.
        repeated=lengths | {_BRANCH: extend(trunk, 1, 0)},
    )


def _saved_tokens(engine: Engine, prompt: list[int]) -> int:
    """Run a prompt, and return the length of its hit without the tokens that vLLM replays."""
    return len(prompt) - engine.complete(prompt).computed_tokens


def _check_hit(case: str, hit: int, own_hit: int, chunk_tokens: int) -> None:
    # A model with only recurrent layers has no prefix by which vLLM or akv could notice a branch.
    may_miss = case == _BRANCH and not own_hit
    if hit < max(chunk_tokens, own_hit - chunk_tokens + 1) and not may_miss:
        raise LayoutCheckError(
            f"{case}: akv restores {hit} tokens in chunks of {chunk_tokens}, and vLLM's own hit is {own_hit}"
        )


class Checker:
    """Runs architectures on emulated GPUs. Several threads may use it for different architectures.

    Attributes:
        directory: The place for the engines' logs and models.
    """

    def __init__(self, emulator: Emulator, socket: Path, directory: Path) -> None:
        self.directory = directory
        self._emulator = emulator
        self._socket = socket

    def log_file(self, architecture: Architecture) -> Path:
        return self.directory / f"{architecture.name}.log"

    def generative_architectures(self) -> set[str]:
        return self._list_classes("generative_architectures")

    def inner_architectures(self) -> set[str]:
        return self._list_classes("inner_architectures")

    def _list_classes(self, function: str) -> set[str]:
        log_file = self.directory / "registry.log"
        return set(self._emulator.call(f"{__package__}.classes:{function}", (), log_file))

    def survey(self, architecture: Architecture, bug: str | None = None) -> Cache | Refused:
        """Build an architecture, and restore a chunk of every layer. See `survey.survey`."""
        log_file = self.log_file(architecture)
        log_file.write_text("")
        arguments = (self._complete(architecture), self._connector(), log_file, bug)
        result: Cache | Refused = self._emulator.call(f"{__package__}.survey:survey", arguments, log_file)
        check_log(log_file)
        return result

    def plan(self, architecture: Architecture, bug: str | None = None) -> Cache:
        """Build an architecture that akv accepts, and only describe its cache. See `survey.plan`."""
        log_file = self.log_file(architecture)
        arguments = (self._complete(architecture), log_file.with_suffix(".model"), bug)
        cache: Cache = self._emulator.call(f"{__package__}.survey:plan", arguments, log_file)
        return cache

    def plan_chunks(self, architecture: Architecture) -> Chunks:
        """Build an architecture that akv accepts, and measure its chunks. See `survey.plan_chunks`."""
        log_file = self.log_file(architecture)
        arguments = (self._complete(architecture), log_file.with_suffix(".model"))
        chunks: Chunks = self._emulator.call(f"{__package__}.survey:plan_chunks", arguments, log_file)
        return chunks

    def run(
        self, architecture: Architecture, cache: Cache, bug: str | None = None, depth: Depth = Depth.SHALLOW
    ) -> None:
        """Check the hits after a restart, at each tensor parallel size.

        Args:
            bug: A function of `tests.support.emulated_bugs` that each engine calls before it starts.
            depth: The layers that the engines have.

        Raises:
            WrongKvError: A request read a wrong byte.
            LayoutCheckError: A hit is too short, or the connector leaked blocks or logged an exception.
        """
        self.log_file(architecture).write_text("")
        completed = self._complete(architecture)
        for ranks in architecture.ranks:
            config = completed.engine(ranks, cache.blocks + 1, self._connector(), depth)
            self._restart(completed, config, cache.window, bug)

    def _restart(
        self, architecture: Architecture, config: EngineConfig, window: int, bug: str | None
    ) -> None:
        with self._engine(architecture, config, bug) as engine:
            chunk_tokens = read_chunk_tokens(self.log_file(architecture))
            prompts = _create_prompts(chunk_tokens, window)
            cases = prompts.store(engine)
        own_hits = self._own_hits(architecture, config, prompts)
        with self._engine(architecture, config, bug) as engine:
            for case, prompt in cases.items():
                assert engine.reset(connector=False)
                hit = _saved_tokens(engine, prompt)
                _check_hit(case, hit, own_hits[case], chunk_tokens)
            if leaks := engine.leaks():
                raise LayoutCheckError(f"the idle engine still holds {leaks[:5]}")

    def _own_hits(
        self, architecture: Architecture, config: EngineConfig, prompts: _Prompts
    ) -> dict[str, int]:
        """Return the hits of an engine that has no connector, and is not restarted."""
        alone = replace(config, blocks=_OWN_REQUESTS * config.blocks, connector=None, gpu=Gpu(checks=False))
        with self._engine(architecture, alone, bug=None) as engine:
            return {case: _saved_tokens(engine, prompt) for case, prompt in prompts.store(engine).items()}

    @contextmanager
    def _engine(self, architecture: Architecture, config: EngineConfig, bug: str | None) -> Iterator[Engine]:
        log_file = self.log_file(architecture)
        setup = f"{__package__}.stand_ins:install"
        with self._emulator.engine(config, log_file, setup, (architecture, bug)) as engine:
            yield engine
        check_log(log_file)

    def _complete(self, architecture: Architecture) -> Architecture:
        if not architecture.like:
            return architecture
        function = f"{__package__}.stand_ins:add_defaults"
        completed: Architecture = self._emulator.call(function, (architecture,), self.log_file(architecture))
        return completed

    def _connector(self) -> dict[str, object]:
        """Return the configuration of a connector that finds no blocks of earlier connectors."""
        return connector_config(socket=str(self._socket), model_id=uuid4().hex, **_OPTIONS)


@contextmanager
def start_checker(directory: Path, *, full_size: bool = False) -> Iterator[Checker]:
    """Start a card, a gateway and an emulator.

    Args:
        directory: Receives the engines' logs.
        full_size: Prepare for released models, with a large card in a file and the gateway's default limits.
    """
    directory.mkdir(parents=True, exist_ok=True)
    if full_size:
        cluster = LocalCluster(capacity=_FULL_SIZE_CARD_BYTES, persistent=True, settings=GATEWAY_SETTINGS)
    else:
        cluster = LocalCluster(capacity=_CARD_BYTES, settings=GATEWAY_SETTINGS | _DEEP_SETTINGS)
    with temporary_emulator(real_models=True) as emulator, cluster:
        yield Checker(emulator, cluster.gateway.socket, directory)
