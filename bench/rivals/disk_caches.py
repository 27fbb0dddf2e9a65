"""Runs akv and the peers' disk caches, each with its files in a directory of its own."""

from __future__ import annotations

import ctypes
import json
import os
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psutil

from akv.cli.local.process import wait_until
from bench.akv_server import NO_MEMORY_TIER, AkvServer
from bench.failures.damage import Extent, flip_values
from bench.results import require
from bench.rivals.install import Installation
from bench.rivals.systems import AKV, Launcher, System
from bench.rivals.worker import stamp_of

# The shortest period that Mooncake accepts for its writes, and LMCache for the checkpoints of its index.
BACKGROUND_SECONDS = 1
_EXTENT_BYTES = 256 << 20
_RAW_HEADER_BYTES = 4096
_RAW_INDEX_BYTES = 256 << 20


@dataclass(frozen=True)
class Shape:
    """The workload: each call transfers one prompt of `batch` values of `size` bytes."""

    size: int
    batch: int
    prompts: int

    @property
    def prompt_bytes(self) -> int:
        return self.size * self.batch


class DiskCache(ABC):
    """A restartable cache and its client process, which need never evict."""

    system: System

    def __init__(self, directory: Path, peers: Installation, shape: Shape) -> None:
        self._directory = directory
        self._peers = peers
        self._shape = shape
        self._drive = directory / "drive"
        self._drive.mkdir(parents=True)
        self._stack = ExitStack()

    @abstractmethod
    def _launch(self, launcher: Launcher) -> System: ...

    @property
    def reader_pid(self) -> int:
        """The process that reads the drive, or its ancestor."""
        return self.system.worker.pid

    def start(self) -> None:
        logs = Path(tempfile.mkdtemp(dir=self._directory))
        launcher = Launcher(self._stack, logs, self._peers, self._shape.prompt_bytes)
        self.system = self._launch(launcher)
        self.system.call("prepare", self._shape.size, self._shape.batch)

    def stop(self) -> None:
        self._stack.close()

    def kill(self) -> None:
        """Send SIGKILL to the client and all servers, and wait for them to exit."""
        processes = self.processes()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self.stop()
        wait_until(lambda: all(map(_has_exited, processes)), "the killed processes to exit")

    def processes(self) -> list[psutil.Process]:
        roots = map(psutil.Process, self.system.pids)
        return [process for root in roots for process in (root, *root.children(recursive=True))]

    def wait_until_written(self) -> float:
        """Wait until the last call's values are in files, and return the seconds that the writes took."""
        return 0.0

    def sync(self) -> float:
        """Flush the file system and its drive, and return the seconds that this took."""
        started = time.perf_counter()
        descriptor = os.open(self._drive, os.O_RDONLY)
        failed = ctypes.CDLL(None).syncfs(descriptor)
        os.close(descriptor)
        require(not failed, f"cannot sync the file system of {self._drive}")
        return time.perf_counter() - started

    def drop_page_cache(self) -> None:
        self.sync()
        for path in self._files():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def flip(self, keys: list[str]) -> None:
        """Invert one byte of each key's value on the drive."""
        extents = [
            Extent(path, offset, _EXTENT_BYTES)
            for path in sorted(self._files(), key=os.path.getmtime)
            for offset in range(0, path.stat().st_size, _EXTENT_BYTES)
        ]
        flip_values(extents, list(map(stamp_of, keys)))
        self.drop_page_cache()

    def _files(self) -> list[Path]:
        return [path for path in self._drive.rglob("*") if path.is_file()]


def _has_exited(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    return True


class Akv(DiskCache):
    @property
    def reader_pid(self) -> int:
        return self.system.servers[0].pid

    def _launch(self, launcher: Launcher) -> System:
        capacity = 2 * self._shape.prompts * self._shape.prompt_bytes
        server = AkvServer(self._directory / "state", "--capacity", capacity, NO_MEMORY_TIER, self._drive)
        server.log_file = launcher.directory / "server.log"
        return launcher.start_akv(server)


class LmCacheFiles(DiskCache):
    def _launch(self, launcher: Launcher) -> System:
        return self._start_backend(launcher, "fs_native", base_path=str(self._drive), use_odirect=True)

    def _start_backend(self, launcher: Launcher, backend: str, **settings: object) -> System:
        return launcher.start_lmcache("lmcache_disk", [backend, json.dumps(settings)], {})


class LmCacheRawBlock(LmCacheFiles):
    def _launch(self, launcher: Launcher) -> System:
        path = self._drive / "blocks"
        slot_bytes = self._shape.size + _RAW_HEADER_BYTES
        slots = self._shape.prompts * self._shape.batch
        with path.open("ab") as file:
            os.posix_fallocate(file.fileno(), 0, _RAW_INDEX_BYTES + slots * slot_bytes)
        return self._start_backend(
            launcher,
            "raw_block",
            device_path=str(path),
            slot_bytes=slot_bytes,
            io_engine="io_uring",
            meta_checkpoint_interval_sec=BACKGROUND_SECONDS,
        )


class MooncakeSsd(DiskCache):
    _buckets = 0

    def __init__(self, directory: Path, peers: Installation, shape: Shape, *, checksums: bool) -> None:
        super().__init__(directory, peers, shape)
        self._checksums = checksums

    def _launch(self, launcher: Launcher) -> System:
        # A lease of 10 s, the default, would delay `uncache` after every store.
        flags = ["-enable_offload=true", "-default_kv_lease_ttl=3000"]
        settings = {
            "MOONCAKE_STORE_CHECKSUM": int(self._checksums),
            "MOONCAKE_OFFLOAD_USE_URING": "true",
            "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": BACKGROUND_SECONDS,
            # Mooncake writes only full buckets, so each prompt must fill exactly one.
            "MOONCAKE_OFFLOAD_BUCKET_KEYS_LIMIT": self._shape.batch,
            "MOONCAKE_OFFLOAD_BUCKET_SIZE_LIMIT_BYTES": self._shape.prompt_bytes,
        }
        # One prompt fills half of the node's memory, so later prompts reuse its pages without faults.
        return launcher.start_mooncake(2 * self._shape.prompt_bytes, settings, flags, self._drive)

    def wait_until_written(self) -> float:
        """Time the bucket's write, but not the idle wait for the heartbeat that starts it."""
        self._buckets += 1
        self._wait_for_file("*.bucket")
        started = time.perf_counter()
        self._wait_for_file("*.meta")
        return time.perf_counter() - started

    def _wait_for_file(self, pattern: str) -> None:
        def exists() -> bool:
            return len(list(self._drive.glob(pattern))) >= self._buckets

        wait_until(exists, f"Mooncake to write {pattern}", processes=[self.system.worker], every=0.003)


# The title and the constructor of each system.
CACHES: dict[str, tuple[str, Callable[[Path, Installation, Shape], DiskCache]]] = {
    AKV: (AKV, Akv),
    "lmcache-files": ("LMCache, files", LmCacheFiles),
    "lmcache-raw": ("LMCache, raw block", LmCacheRawBlock),
    "mooncake": ("Mooncake SSD", partial(MooncakeSsd, checksums=False)),
    "mooncake-checksums": ("Mooncake SSD, checksums", partial(MooncakeSsd, checksums=True)),
}
