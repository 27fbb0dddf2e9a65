"""Fixtures that every test may use."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings

from controlplane.server.unattended import MANAGER_VARIABLES
from tests.support.addresses import LoopbackNet
from tests.support.backends import needs_spdk
from tests.support.cpu_report import CpuReport
from tests.support.dns import FakeDns
from tests.support.etcd import EtcdCluster, run_etcd
from tests.support.installer import VENV
from tests.support.paths import REPO_ROOT
from tests.support.preload import preload_library
from tests.support.prerequisites import check_marks

# Fixed examples keep CI deterministic; `make properties` searches for new ones. No deadline, because timing
# depends on machine load. In a fresh clone, the first text example also has to build Unicode tables.
settings.register_profile(
    "repeatable", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("search", deadline=None, max_examples=300)
settings.load_profile("repeatable")

# Containers often disable bytecode caching, which slows each of the hundreds of processes that tests start.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Some tests compile, with the toolchain that tools/setup chose.
if (REPO_ROOT / "build/activate").exists():
    os.environ["PATH"] = f"{REPO_ROOT}/build/toolchain/bin:{os.environ['PATH']}"

# Keep engines and the client out of the user's cache. The compiler stays with the one that setup has filled.
os.environ.setdefault("CCACHE_DIR", f"{os.getenv('XDG_CACHE_HOME') or Path.home() / '.cache'}/ccache")
os.environ["XDG_CACHE_HOME"] = str(REPO_ROOT / "build/cache")

# A CI runner is often a service or a pod, which would make every server's start unattended.
for variable in MANAGER_VARIABLES:
    os.environ.pop(variable, None)

# Software cards use several threads, and no more, whatever the machine's core count.
os.environ.setdefault("AKV_SOFTCARD_THREADS", "3")

# Background shell jobs ignore SIGINT. Child processes would inherit that and break the interrupt tests.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(CpuReport())


def pytest_runtest_setup(item: pytest.Item) -> None:
    check_marks(item)


@pytest.fixture(params=["kv-nvme", pytest.param("kv-spdk", marks=needs_spdk)])
def backend(request: pytest.FixtureRequest) -> str:
    """Runs a test once for each `storage_backend` that uses cards."""
    return str(request.param)


@pytest.fixture
def loopback_net() -> LoopbackNet:
    """A random 127.x.y.0/24 for this test."""
    return LoopbackNet.pick()


@pytest.fixture(scope="module")
def steady_memory() -> Iterator[None]:
    """Keep the blocks in the memory tiers of the gateways that a module starts.

    Some virtual machines reclaim idle pages at any time, which would turn hits in memory into hits on a card.
    """
    with pytest.MonkeyPatch.context() as patch:
        library = preload_library(REPO_ROOT / "tests/support/steady_memory.c")
        patch.setenv("LD_PRELOAD", f"{os.getenv('LD_PRELOAD', '')} {library}".strip())
        yield


@pytest.fixture(scope="session")
def shared_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """One etcd member for the whole run; use `etcd` instead, which is empty at the start of each test."""
    with run_etcd(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def etcd(shared_etcd: EtcdCluster) -> EtcdCluster:
    """A one-member etcd with no keys. It is shared, so do not inject faults."""
    shared_etcd.wipe()
    return shared_etcd


@pytest.fixture
def etcd_cluster(tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[EtcdCluster]:
    """A fresh cluster of three members for fault injection."""
    with run_etcd(tmp_path / "etcd", 3, loopback_net) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def installer_venv() -> Iterator[None]:
    """Link the programs into VENV, without Python: the installer refuses one that a group can write to."""
    (VENV / "bin").mkdir(parents=True)
    for program in Path(sys.prefix, "bin").iterdir():
        if os.access(program, os.X_OK) and not program.samefile(sys.executable):
            (VENV / "bin" / program.name).symlink_to(program)
    yield
    shutil.rmtree(VENV)


@pytest.fixture
def short_path() -> Iterator[Path]:
    """A temporary directory that, unlike `tmp_path`, leaves room for nested Unix socket paths."""
    with tempfile.TemporaryDirectory(prefix="akv-test-") as directory:
        yield Path(directory)


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDns]:
    """Replace this process's name resolution."""
    fake = FakeDns()
    monkeypatch.setattr(socket, "getaddrinfo", fake.getaddrinfo)
    yield fake
    fake.answering.set()


@pytest.fixture
def restore_logging(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undo the process-wide effect of `configure_logging` after the test."""
    monkeypatch.setattr(logging.root, "handlers", logging.root.handlers[:])
    level = logging.root.level
    yield
    logging.root.setLevel(level)
    structlog.reset_defaults()
