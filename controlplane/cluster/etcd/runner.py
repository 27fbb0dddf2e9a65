"""Run etcd as a child process, manage its data directory, and diagnose its exits.

`EtcdRunner` is the interface shared with `docker_runner`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Literal, Protocol

from controlplane.base.child_guard import guard_prefix
from controlplane.base.files import check_files, claim_files, sync_path
from controlplane.base.logging import get_logger
from controlplane.base.threads import start_process
from controlplane.cluster.etcd.data_dir import claim_data_dir, claim_idle_data_dir
from controlplane.cluster.etcd.wal import has_data

LOG_FILE, OUTPUT_FILE = "etcd.log", "etcd.out"
# Log rotation limits. By default, etcd would keep every rotated log file.
LOG_MEGABYTES, LOG_BACKUPS = 16, 4
# Added to the environment of etcd and its tools, which would otherwise use the host's HTTP proxy.
NO_PROXY = {"NO_PROXY": "*", "no_proxy": "*"}
# Subdirectory of the data directory in which restored data is staged until etcd has stopped.
RESTORED_DIR = "member.restored"
STOP_SECONDS = 3.0
# Free space that a new member needs for its two preallocated WAL files, plus a margin.
ARCHIVE_MIN_FREE_BYTES = 256 << 20

_TAIL_BYTES = 256 << 10
_FATAL_LEVELS = frozenset({"fatal", "panic", "dpanic"})
_MAX_REASON_LENGTH = 400
_MEMORY_ADDRESS = re.compile(r"\b0x[0-9a-f]+\b")
_DISK_FULL = re.compile(r"no space left on device|disk quota exceeded", re.IGNORECASE)
_PANIC, _FATAL_ERROR = "panic: ", "fatal error: "
# Go's message for SIGBUS on the memory-mapped database: the file is truncated or the disk is failing.
_FAULT = "unexpected fault address"
# Errors that etcd 3.5.30 logs for a corrupt WAL, snapshot or database when it does not panic.
_CORRUPT_DATA = re.compile(
    r"\bwalpb: |\bwal: |\bsnap: |failed to (open|read|recover|load|find)[^|]*\b(wal|snapshot|backend|db)\b"
    rf"|{_FAULT}",
    re.IGNORECASE,
)
LOW_DISK_BYTES = 1 << 20

log = get_logger("etcd-runner")


@dataclass(frozen=True, slots=True)
class EtcdConfig:
    """Parameters for starting etcd.

    etcd ignores `initial_cluster`, `state` and `token` if the data directory is already initialized.

    Attributes:
        flags: Extra or overriding command-line flags, such as those for TLS.
        readonly_dirs: Directories that those flags refer to, which a container must mount.
    """

    name: str
    client_url: str
    peer_url: str
    data_dir: Path
    log_dir: Path
    initial_cluster: str
    state: Literal["new", "existing"]
    token: str
    quota_bytes: int = 1 << 30
    flags: Mapping[str, str] = field(default_factory=dict)
    readonly_dirs: tuple[Path, ...] = ()


@dataclass(frozen=True, slots=True)
class EtcdExit:
    """Exit code (negative for a signal) and the reason extracted from etcd's logs."""

    code: int
    reason: str


class EtcdRunner(Protocol):
    """Starts, watches and stops one etcd member."""

    @property
    def running(self) -> bool:
        """True from a successful start until etcd exits."""

    async def start(self, config: EtcdConfig) -> None:
        """Start etcd, which must not be running. Raises OSError, EtcdBinaryError or EtcdRunnerError."""

    async def wait(self) -> EtcdExit:
        """Wait for etcd to exit."""

    async def stop(self) -> None:
        """Stop etcd if it is running, and kill it after STOP_SECONDS. Raises EtcdRunnerError."""


class EtcdRunnerError(RuntimeError):
    """The runner cannot start or control etcd."""


def etcd_arguments(config: EtcdConfig) -> list[str]:
    """Return etcd's command line without the program."""
    flags = {
        "name": config.name,
        "data-dir": str(config.data_dir),
        "listen-client-urls": config.client_url,
        "advertise-client-urls": config.client_url,
        "listen-peer-urls": config.peer_url,
        "initial-advertise-peer-urls": config.peer_url,
        "initial-cluster": config.initial_cluster,
        "initial-cluster-state": config.state,
        "initial-cluster-token": config.token,
        "auto-compaction-mode": "periodic",
        "auto-compaction-retention": "1h",
        "quota-backend-bytes": str(config.quota_bytes),
        "log-outputs": str(config.log_dir / LOG_FILE),
        "enable-log-rotation": "true",
        "log-rotation-config-json": _rotation(),
        **config.flags,
    }
    return [f"--{flag}={value}" for flag, value in flags.items()]


def etcdctl_environment(config: EtcdConfig) -> dict[str, str]:
    """Return the variables that let a plain `etcdctl` connect with the host's certificate."""
    flag_by_variable = {
        "ETCDCTL_CACERT": "trusted-ca-file",
        "ETCDCTL_CERT": "cert-file",
        "ETCDCTL_KEY": "key-file",
    }
    tls_variables = {
        name: config.flags[flag] for name, flag in flag_by_variable.items() if flag in config.flags
    }
    return {"ETCDCTL_ENDPOINTS": config.client_url, **tls_variables}


def _rotation() -> str:
    bounds = {"maxsize": LOG_MEGABYTES, "maxage": 0, "maxbackups": LOG_BACKUPS, "compress": False}
    return json.dumps({**bounds, "localtime": False}, separators=(",", ":"))


def _logs_to_claim(log_dir: Path) -> list[str]:
    """Return the names of the log files that need an akv ownership marker.

    A file that the service's own non-root account owns needs no marker. A cleanup of old logs may delete the
    markers, and the service would then refuse to overwrite its own logs.
    """
    user = os.geteuid()

    def is_own(path: Path) -> bool:
        return user != 0 and path.exists() and path.lstat().st_uid == user

    return [name for name in (LOG_FILE, OUTPUT_FILE) if not is_own(log_dir / name)]


def check_log_dir(log_dir: Path) -> None:
    """Check that etcd's logs would overwrite no foreign files. Raises ForeignDataError or OSError."""
    check_files(log_dir, _logs_to_claim(log_dir), "AWC_LOG_DIR")


def prepare_directories(config: EtcdConfig) -> None:
    """Create the log directory and a private data directory. Raises OSError."""
    claim_data_dir(config.data_dir)
    config.log_dir.mkdir(parents=True, exist_ok=True)
    claim_files(config.log_dir, _logs_to_claim(config.log_dir), "AWC_LOG_DIR")
    config.data_dir.chmod(0o700)


def archive_data(data_dir: Path) -> None:
    """Rename `member` to `member.previous` so that etcd starts empty. Raises OSError.

    Only the latest archive is kept. Even that archive is deleted if the new member needs the disk space.
    """
    claim_idle_data_dir(data_dir)
    current, previous = data_dir / "member", data_dir / "member.previous"
    if not current.exists():
        return
    # A directory without a WAL is left over from a failed start, and must not replace an archive of real
    # data.
    if previous.exists() and not has_data(data_dir):
        shutil.rmtree(current)
        return
    shutil.rmtree(previous, ignore_errors=True)
    current.rename(previous)
    sync_path(data_dir)
    if free_bytes(data_dir) < ARCHIVE_MIN_FREE_BYTES:
        shutil.rmtree(previous)
        log.warning("etcd data removed", path=str(current), reason="not enough disk space to archive it")
    else:
        log.warning("etcd data archived", path=str(previous))


def delete_data(data_dir: Path) -> None:
    """Delete `member` without an archive. Raises OSError."""
    claim_idle_data_dir(data_dir)
    shutil.rmtree(data_dir / "member")


def free_bytes(path: Path) -> int:
    """Return the space available to unprivileged users at `path`. Raises OSError."""
    stats = os.statvfs(path)
    return stats.f_bavail * stats.f_frsize


class ProcessRunner:
    """EtcdRunner for a child process that cannot outlive the service.

    Args:
        program: Returns the path of the etcd binary. It may block and is called in a thread.
    """

    def __init__(self, program: Callable[[], Path]) -> None:
        self._program = program
        self._process: asyncio.subprocess.Process | None = None
        self._log_dir = Path(os.devnull)
        self._log_start = 0

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def start(self, config: EtcdConfig) -> None:
        """Start etcd. Early output and panics go to `etcd.out`."""
        program = await asyncio.to_thread(self._program)
        prepare_directories(config)
        self._log_dir, self._log_start = config.log_dir, log_size(config.log_dir / LOG_FILE)
        descriptor = os.open(config.log_dir / OUTPUT_FILE, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            self._process = await start_process(
                *guard_prefix(),
                str(program),
                *etcd_arguments(config),
                stdin=asyncio.subprocess.DEVNULL,
                env=os.environ | NO_PROXY,
                stdout=descriptor,
                stderr=descriptor,
            )
        finally:
            os.close(descriptor)
        log.info(
            "etcd started", etcd_pid=self._process.pid, state=config.state, data_dir=str(config.data_dir)
        )

    async def wait(self) -> EtcdExit:
        assert self._process is not None
        code = await self._process.wait()
        return EtcdExit(
            code, read_exit_reason(self._log_dir / LOG_FILE, self._log_start, self._log_dir / OUTPUT_FILE)
        )

    async def stop(self) -> None:
        """Send SIGTERM, then SIGKILL after STOP_SECONDS."""
        process = self._process
        if process is None or process.returncode is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        try:
            async with asyncio.timeout(STOP_SECONDS):
                await process.wait()
        except TimeoutError:
            log.warning("etcd killed", reason=f"it did not stop within {STOP_SECONDS:g} s")
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


class ExitCause(Enum):
    """Category of an etcd exit, which determines how the member is recovered."""

    DISK_FULL = "disk full"
    BAD_DATA = "corrupt data"
    OTHER = "other"


def classify_exit(etcd_exit: EtcdExit, free_bytes: int) -> ExitCause:
    """Classify an exit. A full disk is checked first, because it can look like corruption."""
    if _DISK_FULL.search(etcd_exit.reason) or (etcd_exit.code > 0 and free_bytes < LOW_DISK_BYTES):
        return ExitCause.DISK_FULL
    if etcd_exit.code > 0 and (etcd_exit.reason.startswith(_PANIC) or _CORRUPT_DATA.search(etcd_exit.reason)):
        return ExitCause.BAD_DATA
    return ExitCause.OTHER


def log_size(path: Path) -> int:
    """Return the size of the log in bytes, or 0 if it does not exist."""
    try:
        return path.stat().st_size
    except OSError:
        return 0


def read_exit_reason(log_file: Path, since: int, output: Path) -> str:
    """Extract the reason for etcd's latest exit.

    Args:
        log_file: etcd's JSON log.
        since: Size of that log, in bytes, when etcd was started.
        output: File with etcd's stdout and stderr.

    Returns:
        The last fatal log entry or panic line, or an empty string if etcd left neither. Timestamps and memory
        addresses are removed, so repeated failures compare equal.
    """
    return _normalize(_last_fatal(_tail(log_file, since)) or _panic(_tail(output, 0)))


def _tail(path: Path, since: int) -> str:
    try:
        with path.open("rb") as file:
            end = file.seek(0, os.SEEK_END)
            offset = since if since <= end else 0  # the log was rotated
            file.seek(max(offset, end - _TAIL_BYTES))
            return file.read(_TAIL_BYTES).decode("utf-8", "replace")
    except OSError:
        return ""


def _last_fatal(text: str) -> str:
    reason = ""
    for line in text.splitlines():
        try:
            entry = json.loads(line)
        except ValueError:
            continue
        if isinstance(entry, dict) and entry.get("level") in _FATAL_LEVELS:
            message = ": ".join(str(entry[key]) for key in ("msg", "error") if entry.get(key))
            reason = message if entry["level"] == "fatal" else f"{_PANIC}{message}"
    return reason


def _panic(text: str) -> str:
    """Return the last panic line or, failing that, the first plain line, such as a usage error."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    panics = [line for line in lines if line.startswith((_PANIC, _FATAL_ERROR))]
    if not panics:
        return next((line for line in lines if not line.startswith("{")), "")
    fault = next((line for line in lines if line.startswith(_FAULT)), "")
    return f"{panics[-1]} ({fault})" if fault and panics[-1].startswith(_FATAL_ERROR) else panics[-1]


def _normalize(text: str) -> str:
    return _MEMORY_ADDRESS.sub("0x…", text)[:_MAX_REASON_LENGTH]
