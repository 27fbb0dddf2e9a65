"""`AkvStorage` with real host pools but no server, which makes it cheap to vary layouts and settings."""

import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from xmlrpc.client import Fault

import pytest

from tests.support.engine_process import EngineProcess
from tests.support.engine_testbed import EngineTestbed
from tests.support.sglang_server import BACKEND


class Backend(EngineProcess):
    def __init__(self, testbed: EngineTestbed, model: Path) -> None:
        super().__init__(testbed, "pools", "tests.support.sglang_driver")
        self._flags = [f"--model-path={model}", "--dtype=float16"]

    def open(
        self, flags: Sequence[str] = (), layout: str = "page_first", rank: object = None, **options: object
    ) -> None:
        self.rpc.open([*self._flags, *flags], layout, rank or {}, BACKEND | options)


@pytest.fixture(scope="module")
def backend(testbed: EngineTestbed, models: Path) -> Iterator[Backend]:
    with Backend(testbed, models / "llama") as process:
        yield process.wait_ready()


@pytest.fixture
def keys(testbed: EngineTestbed) -> list[str]:
    return [testbed.random.randbytes(32).hex() for _ in range(3)]


@pytest.mark.parametrize(
    ("settings", "direct", "staged"),
    [
        ({"layout": "page_first"}, 12, 0),
        ({"layout": "page_first_direct"}, 12, 0),
        ({"layout": "page_head"}, 12, 0),
        ({"layout": "layer_first"}, 0, 6),
        ({"allocator": "default"}, 0, 12),
        ({"flags": ["--hicache-storage-prefetch-policy=wait_complete"]}, 12, 0),
    ],
)
def test_pages_are_restored_into_other_slots(
    backend: Backend, keys: list[str], settings: dict[str, Any], direct: int, staged: int
) -> None:
    before = {name: backend.rpc.counter(name) for name in ("direct_values", "staged_values", "inline_values")}
    backend.open(**settings)
    stored = backend.rpc.checksums()[:3]
    assert backend.rpc.store(keys, [0, 1, 2]) == [True] * 3

    backend.open(**settings)
    expected = backend.rpc.checksums()
    expected[6], expected[1], expected[4] = stored
    assert backend.rpc.load(keys, [6, 1, 4]) == [True] * 3
    assert backend.rpc.checksums() == expected
    assert [backend.rpc.counter(name) - count for name, count in before.items()] == [direct, staged, 0]


def test_keys_cover_everything_that_changes_a_page(backend: Backend, keys: list[str], models: Path) -> None:
    # All pages have the same size and storage type, so only the key can tell them apart.
    variants: list[dict[str, Any]] = [
        {},
        {"layout": "page_first_direct"},
        {"layout": "page_head"},
        {"layout": "layer_first"},
        {"rank": {"tp_rank": 1}},
        {"rank": {"tp_size": 4}},
        {"rank": {"pp_rank": 1}},
        {"rank": {"attn_cp_rank": 1}},
        {"flags": ["--dtype=bfloat16"]},
        {"flags": ["--kv-cache-dtype=bfloat16"]},
        {"flags": ['--json-model-override-args={"rms_norm_eps": 0.1}']},
        {"flags": [f"--model-path={models}/retrained/llama"]},
        {"flags": [f"--lora-paths=tuned={models}/adapter"]},
        {"flags": ["--weight-version=2"]},
        {"model_id": "named"},
    ]
    for settings in variants:
        backend.open(**settings)
        assert backend.rpc.look_up(keys) == 0, settings
        assert backend.rpc.store(keys, [0, 1, 2]) == [True] * 3


def test_same_weights_share_pages(backend: Backend, keys: list[str], models: Path, tmp_path: Path) -> None:
    backend.open()
    backend.rpc.store(keys[:2], [0, 1])
    backend.open(
        [f"--model-path={shutil.copytree(models / 'llama', tmp_path / 'copy')}"], allocator="default"
    )
    assert backend.rpc.look_up(keys) == 2


def test_half_a_page_is_a_miss(testbed: EngineTestbed, backend: Backend, keys: list[str]) -> None:
    backend.open()
    with testbed.card_fault("store error after=1"):
        assert backend.rpc.store(keys[:1], [0]) == [False]
    assert backend.rpc.look_up(keys[:1]) == 0
    assert backend.rpc.load(keys[:1], [0]) == [False]


@pytest.mark.parametrize(("operation", "command"), [("load", "retrieve"), ("store", "store")])
def test_pages_are_not_reused_while_the_gateway_may_access_them(
    testbed: EngineTestbed, backend: Backend, keys: list[str], operation: str, command: str
) -> None:
    backend.open(io_timeout=4)
    free = backend.rpc.allocate_all(False)
    if operation == "load":
        backend.rpc.store(keys, free[:3])
    transfer = getattr(backend.rpc, operation)
    with ThreadPoolExecutor() as pool, testbed.card_fault(f"{command} delay ms=3000"):
        result = pool.submit(transfer, keys, free[:3])
        testbed.wait_for_fault()
        testbed.cluster.gateway.dataplane.suspend()
        try:
            busy = free[result.result(timeout=120).index(False)]
            for flush in (False, False, True):
                pages = backend.rpc.allocate_all(flush)
                assert busy not in pages
                assert len(set(pages)) == len(free)  # As on the ranks whose transfers did not fail.
            assert transfer(keys, pages[:3]) == [False] * 3
        finally:
            testbed.recover()
    testbed.cluster.wait_until(lambda: backend.rpc.allocate_all(True) == free, "the page to be released")
    testbed.cluster.wait_until(lambda: all(transfer(keys, free[:3])), "transfers to resume")


def test_unsupported_configuration_is_refused_by_name(backend: Backend) -> None:
    with pytest.raises(Fault, match="interface_v1"):
        backend.open(interface_v1=0)
    backend.open()
    with pytest.raises(Fault, match="mamba"):
        backend.rpc.add_pool("mamba")
