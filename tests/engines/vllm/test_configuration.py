"""Refusals, fingerprints and memory limits, with vLLM's own configuration classes but without a server."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bench.vllm.server import connector_config
from tests.support.engine_process import EngineProcess
from tests.support.vllm_testbed import VllmTestbed


@pytest.fixture(scope="module")
def driver(testbed: VllmTestbed) -> Iterator[Any]:
    with EngineProcess(testbed, "vllm-driver", "tests.support.vllm_driver") as process:
        yield process.wait_ready().rpc


def test_unsupported_vllm_release_is_named(tmp_path: Path) -> None:
    (tmp_path / "vllm.py").write_text("__version__ = '0.31.0'")
    command = [sys.executable, "-c", "import akv_client.vllm"]
    result = subprocess.run(
        command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, capture_output=True, check=False
    )
    assert result.stderr.endswith(b"akv supports vLLM 0.35.x, but vLLM 0.31.0 is installed\n")


@pytest.mark.parametrize(
    ("flags", "options", "named"),
    [
        ({"hf_overrides": {"is_causal": False}}, {}, "non-causal attention"),
        ({"runner": "pooling", "pooler_config": {"seq_pooling_type": "MEAN"}}, {}, "pooling"),
        ({"prefix_caching_hash_algo": "xxhash"}, {}, "--prefix-caching-hash-algo sha256"),
        ({}, {"cpu_bytes_to_use": "1G"}, "cpu_bytes_to_use"),
        ({}, {"spec_name": "TieringOffloadingSpec"}, "spec_name"),
        ({}, {"port": 5557, "socket": "/run/akv/gateway.sock"}, "not both"),
    ],
)
def test_unsupported_configuration_is_refused_by_name(
    driver: Any, models: Path, flags: dict[str, Any], options: dict[str, Any], named: str
) -> None:
    assert driver.refusal(str(models / "llama"), {"kv_transfer_config": connector_config()}) is None
    assert named in driver.refusal(
        str(models / "llama"), flags | {"kv_transfer_config": connector_config(**options)}
    )


def test_fingerprint_covers_what_changes_the_blocks(driver: Any, models: Path) -> None:
    variants = [
        ("llama", {}),
        ("retrained/llama", {}),
        ("llama", {"dtype": "float16"}),
        ("llama", {"hf_overrides": {"rms_norm_eps": 0.1}}),
        ("llama", {"load_format": "dummy"}),
    ]
    assert len({driver.fingerprint(str(models / model), flags) for model, flags in variants}) == len(variants)


@pytest.mark.parametrize(("prefix_caching", "processor_cache_gb"), [(True, 0), (False, 4), (False, 0)])
def test_media_that_vllm_does_not_hash_bypasses_the_cache(
    driver: Any, models: Path, prefix_caching: bool, processor_cache_gb: int
) -> None:
    cached = driver.caches_media(
        str(models / "llama"), {"enable_prefix_caching": prefix_caching}, processor_cache_gb
    )
    assert cached == bool(prefix_caching or processor_cache_gb)


def test_checksum_changes_with_the_weights_and_never_matches_if_some_are_hidden(driver: Any) -> None:
    loaded, loaded_again, swapped, swapped_again, hidden, hidden_again = driver.checksums()
    assert (loaded, swapped) == (loaded_again, swapped_again)
    assert len({loaded, swapped, hidden, hidden_again}) == 4


def test_cgroup_limit_bounds_the_pool_and_page_cache_counts_as_free(driver: Any, tmp_path: Path) -> None:
    (tmp_path / "memory").mkdir()
    for name in ("memory.max", "memory/memory.limit_in_bytes"):
        (tmp_path / name).write_text(f"{512 << 20}\n")
    (tmp_path / "memory.stat").write_text(f"anon {100 << 20}\nfile {400 << 20}\nshmem {12 << 20}\n")
    (tmp_path / "memory/memory.stat").write_text(f"total_rss {100 << 20}\ntotal_shmem {12 << 20}\n")
    assert driver.host_memory_mib(str(tmp_path)) == [512, 400]
