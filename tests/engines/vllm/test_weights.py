"""Real vLLM servers give the output of a recompute while their weights and adapters change."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from bench.vllm.server import VllmServer
from tests.support.engine_testbed import assert_no_exception
from tests.support.vllm_replica import FLAGS, LORA_FLAGS, VllmReplica
from tests.support.vllm_startup import check_engines_in_one_process, check_new_pod
from tests.support.vllm_testbed import BLOCK, CHUNK, SMALL_CHUNKS, VllmTestbed
from tests.support.weight_history import Prompt, WeightHistory
from tests.support.weight_replicas import (
    REPLY_TOKENS,
    SECOND_RANK_ONLY,
    Reference,
    Startup,
    check_history,
    running,
)

pytestmark = pytest.mark.timeout(1200)

SPAN = 3 * BLOCK

MakeReplica = Callable[..., VllmReplica]


@pytest.fixture(scope="module")
def reference(
    testbed: VllmTestbed, versions: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Reference[VllmServer]]:
    def make_server(model: Path) -> VllmServer:
        return testbed.server("recompute", str(model), no_enable_prefix_caching=True, **FLAGS, **LORA_FLAGS)

    replica = VllmReplica(versions, tmp_path_factory.mktemp("reference"), make_server)
    with running(replica):
        yield Reference(replica, "reload", "unload")


@pytest.fixture
def make_replica(testbed: VllmTestbed, versions: Path, tmp_path: Path) -> Iterator[MakeReplica]:
    """Makes replicas that share a new namespace. None of them may log an exception."""
    namespace = uuid4().hex
    replicas: list[VllmReplica] = []

    def make(options: dict[str, object] | None = None, **flags: Any) -> VllmReplica:
        name = f"{namespace}-{len(replicas)}"  # It names the log, which must hold no line of another test.
        all_options = {"namespace": namespace, **(options or {})}

        def make_server(model: Path) -> VllmServer:
            return testbed.connector_server(name, str(model), all_options, **FLAGS, **flags)

        replicas.append(VllmReplica(versions, tmp_path / name, make_server))
        return replicas[-1]

    yield make
    for replica in replicas:
        assert_no_exception(replica.server.read_log())


@pytest.mark.parametrize(("ranks", "has_tier"), [(1, True), (2, False)], ids=["cpu-tier", "two-ranks"])
def test_history(
    make_replica: MakeReplica, reference: Reference[VllmServer], ranks: int, has_tier: bool
) -> None:
    replicas = [
        make_replica(SMALL_CHUNKS, tensor_parallel_size=ranks, has_tier=has_tier, **LORA_FLAGS),
        make_replica(SMALL_CHUNKS, tensor_parallel_size=ranks, gateway=1, **LORA_FLAGS),
    ]
    with running(*replicas):
        check_history(WeightHistory(replicas, reference.is_right, seed=ranks, span=SPAN), "extension")


class TierAndReader:
    """A replica behind vLLM's CPU tier, and one that reads what it stores. Every reply is checked.

    The tier knows an adapter by its name, and outlives an update that does not reset it.
    """

    def __init__(
        self, testbed: VllmTestbed, make_replica: MakeReplica, reference: Reference[VllmServer]
    ) -> None:
        self._testbed = testbed
        self._reference = reference
        self._writer = make_replica(has_tier=True, **LORA_FLAGS)
        self._reader = make_replica(gateway=1, **LORA_FLAGS)
        self.replicas = (self._writer, self._reader)
        self._weights = 0
        self._adapter: int | None = None

    def update(self, version: int, method: str) -> None:
        for replica in self.replicas:
            replica.update(version, method)
        self._weights = version

    def load_adapter(self, version: int, method: str) -> None:
        for replica in self.replicas:
            replica.load_adapter("tuned", version, method)
        self._adapter = version

    @contextmanager
    def chat_around(self) -> Iterator[None]:
        """Put a chat into the tier before the body, and continue it afterwards."""
        self._wait_until_shared()
        chat = tuple(self._testbed.tokens(CHUNK + BLOCK + 5))
        assert [self._ask(self._writer, chat) for _ in range(2)] == [0, CHUNK + BLOCK]
        yield
        # This request arrives before the workers have reported the change, and the next turn afterwards.
        assert self._ask(self._writer, chat) == 0
        self._wait_until_shared()
        chat += tuple(self._testbed.tokens(CHUNK))
        self._ask(self._writer, chat)
        assert self._ask(self._reader, chat) == 2 * CHUNK

    def _ask(self, replica: VllmReplica, prompt: Prompt) -> int:
        reply = replica.server.complete(
            prompt, REPLY_TOKENS, model=None if self._adapter is None else "tuned"
        )
        assert self._reference.is_right(prompt, reply, self._weights, self._adapter)
        replica.reset(full=False)
        return reply.cached_tokens

    def _wait_until_shared(self) -> None:
        def is_shared() -> bool:
            prompt = tuple(self._testbed.tokens(CHUNK + 5))
            self._ask(self._writer, prompt)
            return self._ask(self._reader, prompt) == CHUNK

        self._testbed.cluster.wait_until(is_shared, "both replicas to know their weights")


def test_cpu_tier_puts_no_block_of_earlier_weights_or_adapters_on_the_cards(
    testbed: VllmTestbed, make_replica: MakeReplica, reference: Reference[VllmServer]
) -> None:
    pair = TierAndReader(testbed, make_replica, reference)
    with running(*pair.replicas):
        for version, method in enumerate(("keep", "extension"), start=1):
            with pair.chat_around():
                pair.update(version, method)
        pair.load_adapter(0, "unload")
        for version, method in enumerate(("unload", "in place"), start=1):
            with pair.chat_around():
                pair.load_adapter(version, method)


def test_history_without_adapters(make_replica: MakeReplica, reference: Reference[VllmServer]) -> None:
    """Without LoRA, vLLM writes updates straight into its tensors, and does not rebuild each layer."""
    replicas = [make_replica(SMALL_CHUNKS, tensor_parallel_size=2) for _ in range(2)]
    with running(*replicas):
        history = WeightHistory(replicas, reference.is_right, seed=3, span=SPAN)
        history.expect_sharing()
        history.update(1, "reload", version=SECOND_RANK_ONLY)
        history.run()
    print(dict(history.counts))


@pytest.fixture
def startup(
    testbed: VllmTestbed, make_replica: MakeReplica, reference: Reference[VllmServer]
) -> Startup[VllmServer]:
    """Replicas with two ranks. tests/engines/emulated/test_weights.py covers a single rank."""
    return Startup(testbed, partial(make_replica, SMALL_CHUNKS, tensor_parallel_size=2), reference, SPAN)


def test_pending_hash_does_not_delay_serving(startup: Startup[VllmServer]) -> None:
    startup.check_pending_hash()


def test_files_replaced_between_load_and_hash(startup: Startup[VllmServer]) -> None:
    startup.check_replaced_files()


def test_new_pod_hits_at_once_unless_its_files_were_written(startup: Startup[VllmServer]) -> None:
    startup.check_new_pod()


def test_change_of_metadata_costs_no_sharing(
    testbed: VllmTestbed, make_replica: MakeReplica, reference: Reference[VllmServer]
) -> None:
    Startup(testbed, partial(make_replica, SMALL_CHUNKS), reference, SPAN).check_changed_metadata()


def test_new_pod_with_a_model_from_the_hub_hits_at_once(testbed: VllmTestbed, tmp_path: Path) -> None:
    check_new_pod(testbed, tmp_path)


def test_second_engine_in_a_process_is_refused(testbed: VllmTestbed) -> None:
    check_engines_in_one_process(testbed)
