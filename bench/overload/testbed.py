"""Engines of one model on a shaped cluster, with the conversion between real and emulated bytes."""

from __future__ import annotations

import itertools
import shutil
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from akv_client.connector_options import VLLM_STAGING_BYTES

from bench.links import ShapedCluster, unavailable_reason
from bench.overload.models import COPY_BYTES_PER_SECOND, GPUS, STEP_SECONDS, Model
from bench.results import REPO_ROOT, BenchmarkError, require
from bench.vllm.emulated.client import Emulator, temporary_emulator
from bench.vllm.emulated.config import Arrival, EngineConfig, Gpu
from bench.vllm.emulated.results import Replay, Reply
from bench.vllm.server import connector_config

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

CARD_BYTES = 3 << 30  # Large enough that nothing is evicted.
LOG_DIR = REPO_ROOT / "build/bench/overload"

_MAX_MODEL_LEN = 131_072
# Without `checkpoint_alignment`, a step must stop at each checkpoint, which is the expensive case.
_INSTANT_GPU = Gpu(checks=False, checkpoint_alignment=None)


@contextmanager
def start_emulator() -> Iterator[Emulator]:
    """Start importing vLLM. Raises BenchmarkError if this machine cannot limit links."""
    if reason := unavailable_reason():
        raise BenchmarkError(reason)
    with temporary_emulator() as emulator:
        yield emulator


@dataclass
class Testbed:
    """Starts engines. Measured engines use the connector's default options, but scaled-down host memory.

    Attributes:
        log_dir: The directory for the engines' logs. Its earlier content is deleted.
        ranks: The number of workers among which a block is divided. A single worker uses the least CPU.
    """

    emulator: Emulator
    cluster: ShapedCluster
    model: Model
    log_dir: Path
    ranks: int = 1
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def __post_init__(self) -> None:
        shutil.rmtree(self.log_dir, ignore_errors=True)
        self.log_dir.mkdir(parents=True)

    def limit_links(self, gbps: float) -> None:
        self.cluster.set_rate(gbps * 1e9 / self.model.scale)

    def card_bytes(self, direction: str) -> float:
        """Return the real bytes that all gateways have "read" or "written"."""
        cards = [card for gateway in self.cluster.gateways for card in gateway.status().cards]
        return self.model.scale * sum(card.metrics[f"{direction}_bytes_total"] for card in cards)

    def engine(self, gateway: int | None = 0, **options: object) -> AbstractContextManager[Engine]:
        """Start an engine that runs at the assumed rates. Without a gateway, it has no connector."""
        gpu = replace(
            _INSTANT_GPU,
            tokens_per_second=self.model.tokens_per_second,
            min_step_seconds=STEP_SECONDS,
            copy_bytes_per_second=COPY_BYTES_PER_SECOND / self.model.scale / self.ranks,
        )
        return self._start(gpu, gateway, options)

    def instant_engine(self, **options: object) -> AbstractContextManager[Engine]:
        """Start an engine that fills or inspects the cards. It computes instantly, and has long timeouts."""
        return self._start(_INSTANT_GPU, 0, {"lookup_timeout": 10, "io_timeout": 30, **options})

    def store(self, prompts: Iterable[Sequence[int]]) -> list[str]:
        """Store prompts before the links are limited, and return the serial of each one's card."""
        serials = []
        with self.instant_engine() as engine:
            for prompt in prompts:
                before = self.cluster.gateway.puts_by_card()
                engine.complete(prompt)
                after = self.cluster.gateway.puts_by_card()
                serials.append(max((after[serial] - before[serial], serial) for serial in after)[1])
            metrics = engine.stats().metrics
        lost = metrics["akv_store_failed_blocks"] + metrics["akv_store_dropped_blocks"]
        require(not lost, f"{lost:.0f} blocks were lost while filling the cards; is the machine overloaded?")
        return serials

    @contextmanager
    def _start(self, gpu: Gpu, gateway: int | None, options: dict[str, object]) -> Iterator[Engine]:
        connector = None
        if gateway is not None:
            connector = connector_config(
                socket=str(self.cluster.gateways[gateway].socket),
                staging_bytes=int(VLLM_STAGING_BYTES * GPUS / self.ranks / self.model.scale),
                **options,
            )
        flags = {
            "max_model_len": _MAX_MODEL_LEN,
            "tensor_parallel_size": self.ranks,
            "distributed_executor_backend": "mp",  # Each of the real models needs several GPUs.
        }
        config = EngineConfig(self.model.layout, self.model.blocks, connector, flags, gpu)
        log_file = self.log_dir / f"engine{next(self._numbers)}.log"
        with self.emulator.engine(config, log_file) as engine:
            block_bytes = self.model.layout.block_size * self.model.emulated_token_bytes
            require(self.ranks > 1 or engine.block_bytes() == block_bytes, "the model's scale is wrong")
            yield engine


def replay(engine: Engine, arrivals: Sequence[Arrival], seconds: float = 500) -> Replay:
    """Give an engine its arrivals, and run it for at most `seconds`."""
    engine.plan(arrivals)
    return engine.replay(time.monotonic(), seconds)


def ttft(reply: Reply) -> float:
    if reply.ttft is None:
        raise BenchmarkError(f"a request ended without a token: {reply.finish_reason}")
    return reply.ttft


def restored_tokens(reply: Reply, prompt_tokens: int) -> int:
    """Return the number of successfully restored tokens. vLLM's own count includes failed loads."""
    not_computed = prompt_tokens + len(reply.token_ids) - 1 - reply.computed_tokens
    return max(0, min(reply.external_tokens, not_computed))
