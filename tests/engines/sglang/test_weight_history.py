"""Real SGLang servers give the output of a recompute while their weights and adapters change."""

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.sglang_replica import LORA_FLAGS, SglangReplica
from tests.support.sglang_server import CACHE_FLAGS, PAGE, SglangServer
from tests.support.weight_history import WeightHistory, WrongOutputError
from tests.support.weight_replicas import Reference, Startup, check_history, running

pytestmark = pytest.mark.timeout(1200)

SPAN = 17 * PAGE  # SGLang does not prefetch fewer than 256 tokens.

MakeReplica = Callable[..., SglangReplica]


@pytest.fixture(scope="module")
def reference(
    testbed: EngineTestbed, fork_server: ForkServer, versions: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Reference[SglangServer]]:
    def make_server(model: Path) -> SglangServer:
        return SglangServer(testbed, fork_server, model, *LORA_FLAGS, "--disable-radix-cache")

    replica = SglangReplica(testbed, versions, tmp_path_factory.mktemp("reference"), make_server)
    with running(replica):
        yield Reference(replica, "disk", "files")


@pytest.fixture
def make_replica(
    testbed: EngineTestbed, fork_server: ForkServer, versions: Path, tmp_path: Path
) -> Iterator[MakeReplica]:
    """Makes replicas, none of which may log an exception."""
    replicas: list[SglangReplica] = []

    def make(ranks: int = 1, namespace: str = "default") -> SglangReplica:
        *flags, config = CACHE_FLAGS
        flags.append(json.dumps(json.loads(config) | {"namespace": namespace}))

        def make_server(model: Path) -> SglangServer:
            return SglangServer(testbed, fork_server, model, *LORA_FLAGS, *flags, f"--tp-size={ranks}")

        replicas.append(SglangReplica(testbed, versions, tmp_path / str(len(replicas)), make_server, ranks))
        return replicas[-1]

    yield make
    for replica in replicas:
        replica.server.check_log()


@pytest.mark.parametrize("ranks", [1, 2])
def test_history(make_replica: MakeReplica, reference: Reference[SglangServer], ranks: int) -> None:
    replicas = [make_replica(ranks), make_replica(ranks)]
    with running(*replicas):
        history = WeightHistory(replicas, reference.is_right, seed=ranks, span=SPAN)
        check_history(history, "tensors")


@pytest.mark.parametrize("bug", ["miss_sglang_updates", "confuse_sglang_adapters"])
def test_planted_bug_is_caught(
    make_replica: MakeReplica, reference: Reference[SglangServer], bug: str
) -> None:
    replicas = [make_replica().with_fault(bug) for _ in range(2)]
    with running(*replicas):
        history = WeightHistory(replicas, reference.is_right, seed=bug, span=SPAN)
        history.expect_sharing()
        history.update(0, "tensors")
        history.swap_adapter(0, "files")
        with pytest.raises(WrongOutputError):
            history.verify()


@pytest.fixture
def startup(
    testbed: EngineTestbed, make_replica: MakeReplica, reference: Reference[SglangServer], ranks: int
) -> Startup[SglangServer]:
    """Uses a new namespace, in which no engine has stored the checkpoint's hash."""
    return Startup(testbed, partial(make_replica, ranks, uuid4().hex), reference, SPAN)


@pytest.mark.parametrize("ranks", [2])
def test_pending_hash_does_not_delay_serving(startup: Startup[SglangServer]) -> None:
    startup.check_pending_hash()


@pytest.mark.parametrize("ranks", [2])
def test_files_replaced_between_load_and_hash(startup: Startup[SglangServer]) -> None:
    startup.check_replaced_files()


@pytest.mark.parametrize("ranks", [2])
def test_new_pod_hits_at_once_unless_its_files_were_written(startup: Startup[SglangServer]) -> None:
    startup.check_new_pod()


@pytest.mark.parametrize("ranks", [1])
def test_change_of_metadata_costs_no_sharing(startup: Startup[SglangServer]) -> None:
    startup.check_changed_metadata()
