"""The resources of a running gateway, which count as available to its successor."""

import ctypes
import mmap
import os
import socket
from pathlib import Path

import pytest

from controlplane.base.config.errors import ConfigError
from controlplane.gateway.server_paths import ServerPaths
from controlplane.server.validation import Baseline, require_runnable

MAP_NORESERVE = 0x4000  # The mapping succeeds even if the host has no hugepages.
MFD_HUGETLB = 4
MFD_HUGE_2MB = 21 << 26
SIZE = 1 << 42


@pytest.mark.skipif(not os.path.exists("/sys/kernel/mm/hugepages/hugepages-2048kB"), reason="no hugetlbfs")
def test_only_mapped_hugepages_count_as_available(short_path: Path) -> None:
    defaults = Baseline.before_start(ServerPaths.inside(short_path), os.getegid(), {}).defaults
    baseline = Baseline(defaults, sockets=[str(defaults["dataplane_socket"])])
    memory = ctypes.CDLL(None).memfd_create(b"akv-session", MFD_HUGETLB | MFD_HUGE_2MB)
    with socket.create_server(baseline.sockets[0], family=socket.AF_UNIX), open(memory, "wb") as arena:
        arena.truncate(SIZE)
        with mmap.mmap(memory, SIZE, mmap.MAP_SHARED | MAP_NORESERVE):
            require_runnable(None, {"hugepages_size": SIZE}, baseline)
        with pytest.raises(ConfigError, match="hugepages_size"):
            require_runnable(None, {"hugepages_size": SIZE}, baseline)
