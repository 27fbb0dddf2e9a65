"""Real vLLM servers give the output of a recompute while their weights and adapters change."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from bench.vllm.server import VllmServer
from tests.support.engine_testbed import assert_no_exception
from tests.support.vllm_replica import FLAGS, LORA_FLAGS, VllmReplica
from tests.support.vllm_testbed import BLOCK, BLOCK_BYTES, VllmTestbed
from tests.support.weight_history import WeightHistory, WrongOutputError
from tests.support.weight_replicas import SECOND_RANK_ONLY, Reference, Startup, check_history, running

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]

SPAN = 3 * BLOCK
PATH_OPTIONS: dict[str, dict[str, object]] = {"pool": {}, "staged": {"cpu_bytes_to_use": 16 * BLOCK_BYTES}}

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

    def make(path: str = "pool", **flags: Any) -> VllmReplica:
        name = f"{tmp_path.name}-{len(replicas)}"
        options = PATH_OPTIONS[path] | {"namespace": namespace}

        def make_server(model: Path) -> VllmServer:
            return testbed.connector_server(name, str(model), options, **FLAGS, **flags)

        replicas.append(VllmReplica(versions, tmp_path / name, make_server))
        return replicas[-1]

    yield make
    for replica in replicas:
        assert_no_exception(replica.server.read_log())


# With two ranks, a staged engine shares no blocks with one that has a pool.
@pytest.mark.parametrize(
    ("ranks", "paths"), [(1, ["pool", "staged"]), (2, ["pool", "pool"]), (2, ["staged", "staged"])], ids=str
)
def test_history(
    make_replica: MakeReplica, reference: Reference[VllmServer], ranks: int, paths: list[str]
) -> None:
    replicas = [
        make_replica(path, tensor_parallel_size=ranks, gateway=gateway, **LORA_FLAGS)
        for gateway, path in enumerate(paths)
    ]
    with running(*replicas):
        for replica, path in zip(replicas, paths, strict=True):
            assert ("staging buffer" in replica.server.read_log()) == (path == "staged")
        history = WeightHistory(replicas, reference.is_right, seed=f"{ranks} {paths}", span=SPAN)
        check_history(history, "extension")


def test_history_of_different_sizes(make_replica: MakeReplica, reference: Reference[VllmServer]) -> None:
    """Without LoRA, vLLM writes updates straight into its tensors, and does not rebuild each layer."""
    replicas = [make_replica("staged"), make_replica("pool", tensor_parallel_size=2)]
    with running(*replicas):
        history = WeightHistory(replicas, reference.is_right, seed=3, span=SPAN)
        history.expect_sharing()
        history.update(1, "reload", version=SECOND_RANK_ONLY)
        history.run()
    print(dict(history.counts))


@pytest.mark.parametrize("bug", ["miss_vllm_updates", "confuse_vllm_adapters"])
def test_planted_bug_is_caught(make_replica: MakeReplica, reference: Reference[VllmServer], bug: str) -> None:
    replicas = [make_replica(**LORA_FLAGS).with_fault(bug) for _ in range(2)]
    with running(*replicas):
        history = WeightHistory(replicas, reference.is_right, seed=bug, span=SPAN)
        history.expect_sharing()
        history.update(0, "reload")
        history.overwrite_adapter(0, "in place")
        with pytest.raises(WrongOutputError):
            history.verify()


@pytest.mark.parametrize("ranks", [1, 2])
def test_pending_hash_does_not_delay_serving(
    testbed: VllmTestbed, make_replica: MakeReplica, reference: Reference[VllmServer], ranks: int
) -> None:
    Startup(testbed, partial(make_replica, tensor_parallel_size=ranks), reference, SPAN).check_pending_hash()


@pytest.mark.parametrize("ranks", [1, 2])
def test_files_replaced_between_load_and_hash(
    testbed: VllmTestbed, make_replica: MakeReplica, reference: Reference[VllmServer], ranks: int
) -> None:
    Startup(
        testbed, partial(make_replica, tensor_parallel_size=ranks), reference, SPAN
    ).check_replaced_files()
