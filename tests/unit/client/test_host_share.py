"""The automatic size of vLLM's host memory in typical deployments."""

from pathlib import Path

import pytest
from akv_client.host_memory.budget import MemoryBudget
from akv_client.host_memory.share import engine_share, memory_limits

from tests.support.sysfs import write_tree

GIB = 1 << 30
Files = dict[str, str]

BMC = ("0x030000", "0x1a03")
NVIDIA = ("0x030200", "0x10de")
NVSWITCH = ("0x068000", "0x10de")
INSTINCT = ("0x120000", "0x1002")


def pci(*devices: tuple[str, str]) -> Files:
    return {
        f"sys/bus/pci/devices/{number}/{name}": f"{value}\n"
        for number, device in enumerate(devices)
        for name, value in zip(("class", "vendor"), device, strict=True)
    }


def nodes(gpus: int) -> Files:
    return dict.fromkeys(["dev/nvidiactl", "dev/nvidia-uvm", *(f"dev/nvidia{n}" for n in range(gpus))], "")


def cgroup(own: str, limited: str, gibibytes: int) -> Files:
    return {
        "proc/self/cgroup": f"0::/{own}\n",
        f"sys/fs/cgroup/{own}/memory.max": "max\n",
        f"sys/fs/cgroup/{limited}/memory.max": f"{gibibytes * GIB}\n",
        f"sys/fs/cgroup/{limited}/memory.stat": f"anon {3 * GIB}\nfile {9 * GIB}\nshmem {GIB}\n",
    }


def host(root: Path, files: Files) -> Path:
    meminfo = f"MemTotal: {512 << 20} kB\nMemAvailable: {500 << 20} kB\n"
    return write_tree(root, {"proc/meminfo": meminfo, "proc/self/cgroup": "0::/\n", **files})


SERVER = pci(BMC, *[NVIDIA] * 8, *[NVSWITCH] * 4)
# The files, the GPUs that the engine uses and that it sees, and its share of 512 GiB.
DEPLOYMENTS: dict[str, tuple[Files, float, int, int]] = {
    "whole host": (SERVER | nodes(8), 8, 8, 512),
    "data parallel": (SERVER | nodes(8), 2, 8, 128),
    "CUDA_VISIBLE_DEVICES": (SERVER | nodes(8), 1, 1, 64),
    "container without a limit": (SERVER | nodes(1), 1, 1, 64),
    "two GPUs in the host": (pci(BMC, NVIDIA, NVIDIA), 1, 1, 256),
    "AMD": (pci(BMC, *[INSTINCT] * 4), 1, 1, 128),
    "half of a GPU": (SERVER, 0.5, 1, 32),
    "partitioned GPUs": (pci(*[INSTINCT] * 8), 1, 64, 8),
    "a node for each possible partition": (
        pci(*[INSTINCT] * 8) | {f"dev/dri/renderD{n}": "" for n in range(64)} | cgroup("", "", 200),
        8,
        8,
        200,
    ),
    "sandbox": (nodes(1), 1, 1, 64),
    "sandbox with a limit": (nodes(1) | cgroup("", "", 200), 1, 1, 200),
    "container with a limit": (SERVER | nodes(4) | cgroup("", "", 200), 4, 4, 200),
    "limit above its part of the host": (SERVER | nodes(1) | cgroup("", "", 400), 1, 1, 64),
    "engines in one container": (SERVER | nodes(4) | cgroup("", "", 200), 1, 1, 50),
    "no cgroup namespace": (SERVER | nodes(1) | cgroup("pods/a", "pods/a", 40), 1, 1, 40),
    "limit of all pods": (SERVER | nodes(1) | cgroup("pods/a", "pods", 400), 1, 1, 50),
    "workers on other nodes": (SERVER | nodes(8), 16, 8, 512),
    "CPU": (pci(NVIDIA), 1, 0, 64),
    "CPU in a container": (cgroup("", "", 16), 1, 0, 2),
}


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_engine_gets_the_part_of_the_memory_that_it_has_of_the_gpus(tmp_path: Path, name: str) -> None:
    files, used, visible, gibibytes = DEPLOYMENTS[name]
    assert engine_share(used, visible, host(tmp_path, files)).size == gibibytes * GIB


def test_share_says_what_it_assumed(tmp_path: Path) -> None:
    assert "1 of an assumed 8" in str(engine_share(1, 1, host(tmp_path, {})))
    assert "1 of 8" in str(engine_share(1, 1, host(tmp_path, SERVER)))


CGROUP_V1 = {
    "proc/self/cgroup": "4:memory:/docker/a\n0::/\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{16 * GIB}\n",
    "sys/fs/cgroup/memory/memory.stat": f"total_rss {3 * GIB}\ntotal_cache {9 * GIB}\ntotal_shmem {GIB}\n",
}


@pytest.mark.parametrize("files", [CGROUP_V1, cgroup("", "", 16)], ids=["v1", "v2"])
def test_page_cache_of_a_cgroup_counts_as_free(tmp_path: Path, files: Files) -> None:
    _, container = memory_limits(host(tmp_path, files))
    assert (container.total, container.free, container.is_own) == (16 * GIB, 12 * GIB, True)


def budget(share: int, free: int, requested: int = 0) -> MemoryBudget:
    return MemoryBudget(share * GIB, free * GIB, requested * GIB, device_chunks=100, request_chunks=10)


def test_pool_takes_half_of_the_share_however_small_the_device_cache_is() -> None:
    assert budget(share=200, free=200).pool_chunks(GIB) == 100
    assert budget(share=256, free=1000).pool_chunks(GIB) == 128


def test_automatic_pool_is_capped_because_each_gpu_maps_it() -> None:
    assert budget(share=2048, free=2048).pool_chunks(GIB) == 128
    assert budget(share=2048, free=2048, requested=500).pool_chunks(GIB) == 500


@pytest.mark.parametrize(("request_chunks", "fits"), [(40, True), (128, True), (129, False)])
def test_capped_pool_must_hold_the_longest_restore(request_chunks: int, fits: bool) -> None:
    large_host = MemoryBudget(2048 * GIB, 2048 * GIB, 0, device_chunks=500, request_chunks=request_chunks)
    assert large_host.fits_pool(GIB) == fits


def test_pool_that_delays_the_start_stays_small() -> None:
    assert budget(share=2048, free=2048).pool_chunks(GIB // 2, delays_start=True) == 200
    assert budget(share=2048, free=2048, requested=500).pool_chunks(GIB, delays_start=True) == 500


def test_free_memory_lowers_the_size_but_does_not_change_the_path() -> None:
    assert budget(share=80, free=10).pool_chunks(GIB) == 5
    assert budget(share=80, free=10).fits_pool(GIB)
    assert not budget(share=79, free=1000).fits_pool(GIB)


def test_requested_size_is_taken_as_it_is() -> None:
    chosen = budget(share=8, free=8, requested=64)
    assert (chosen.pool_chunks(GIB), chosen.staging_slices(GIB, workers=2)) == (64, 32)


def test_staging_buffers_stay_small_on_a_large_host() -> None:
    assert budget(share=2048, free=2048).staging_slices(GIB, workers=8) == 8
