"""CPUs, NUMA nodes, memory, load and file systems of this machine."""

from __future__ import annotations

import os
import platform
from collections.abc import Iterable
from pathlib import Path

import psutil

from akv.v1 import agent_pb2
from controlplane.fleet.agent.discovery.sysfs import entries, read_text

_NETWORK_FILE_SYSTEMS = {
    *("9p", "afs", "beegfs", "ceph", "cifs", "gfs2", "glusterfs", "gpfs", "lustre", "nfs", "nfs4", "ocfs2"),
    *("orangefs", "pvfs2", "smb3", "smbfs", "virtiofs", "wekafs", "fuse.ceph-fuse", "fuse.gcsfuse"),
    *("fuse.glusterfs", "fuse.juicefs", "fuse.s3fs", "fuse.sshfs"),
}


def read_cpu(sys_root: Path, proc_root: Path) -> agent_pb2.Cpu:
    return agent_pb2.Cpu(
        model=_cpu_model(read_text(proc_root / "cpuinfo")),
        count=os.cpu_count() or 0,
        numa_nodes=[
            agent_pb2.NumaNode(
                id=int(path.name.removeprefix("node")),
                cpus=read_text(path / "cpulist"),
                memory_total_bytes=_meminfo(read_text(path / "meminfo"), "MemTotal"),
            )
            for path in entries(sys_root / "devices" / "system" / "node")
            if path.name.removeprefix("node").isdecimal()
        ],
    )


def memory_total(proc_root: Path) -> int:
    """Return total memory in bytes, or 0 if it cannot be read."""
    return _meminfo(read_text(proc_root / "meminfo"), "MemTotal")


def operating_system(etc: Path = Path("/etc")) -> str:
    """Return the distribution name, for example "Debian GNU/Linux 12 (bookworm)"."""
    for line in read_text(etc / "os-release").splitlines():
        if line.startswith("PRETTY_NAME="):
            return line.partition("=")[2].strip('"')
    return platform.system()


def read_load() -> agent_pb2.NodeLoad:
    """Sample load and memory. CPU usage is averaged since the previous call."""
    memory = psutil.virtual_memory()
    load1, load5, load15 = os.getloadavg()
    return agent_pb2.NodeLoad(
        cpu_percent=psutil.cpu_percent(),
        cpu_count=os.cpu_count() or 0,
        load1=load1,
        load5=load5,
        load15=load15,
        memory_used_bytes=memory.used,
        memory_available_bytes=memory.available,
    )


def _cpu_model(cpuinfo: str) -> str:
    for line in cpuinfo.splitlines():
        name, _, value = line.partition(":")
        if name.strip() in {"model name", "Model", "CPU implementer"}:
            return value.strip()
    return ""


def _meminfo(text: str, name: str) -> int:
    """Parse a line such as `[Node 0 ]MemTotal: 123 kB` into bytes."""
    for line in text.splitlines():
        words = line.split()
        if f"{name}:" in words[:3] and words[-1] == "kB" and words[-2].isdecimal():
            return int(words[-2]) * 1024
    return 0


def mount_points(proc_root: Path) -> dict[Path, str]:
    """Map mount points to file system types. The last mount at a path wins."""
    mounts = {}
    for line in read_text(proc_root / "self" / "mountinfo").splitlines():
        before, _, after = line.partition(" - ")
        fields, fs_type = before.split(" "), after.split(" ")[0]
        if len(fields) > 4 and fs_type:
            mounts[Path(_unescape(fields[4]))] = fs_type
    return mounts


def mount_of(path: Path, mounts: dict[Path, str]) -> tuple[Path, str]:
    """Return the mount point and file system type of a resolved path."""
    for parent in (path, *path.parents):
        if parent in mounts:
            return parent, mounts[parent]
    return Path("/"), ""


def is_network(fs_type: str) -> bool:
    return fs_type in _NETWORK_FILE_SYSTEMS


def read_storage(paths: Iterable[Path], proc_root: Path) -> list[agent_pb2.Storage]:
    """Report each file system that holds one of `paths`. A missing path uses its nearest existing parent."""
    mounts = mount_points(proc_root)
    storage: dict[Path, agent_pb2.Storage] = {}
    for path in paths:
        mount, fs_type = mount_of(_existing_ancestor(path), mounts)
        if mount in storage:
            continue
        try:
            stats = os.statvfs(mount)
        except OSError:
            continue
        storage[mount] = agent_pb2.Storage(
            path=str(mount),
            free_bytes=stats.f_bavail * stats.f_frsize,
            total_bytes=stats.f_blocks * stats.f_frsize,
            shared=is_network(fs_type),
        )
    return [storage[mount] for mount in sorted(storage)]


def _existing_ancestor(path: Path) -> Path:
    resolved = path.resolve()
    while not resolved.exists() and resolved != resolved.parent:
        resolved = resolved.parent
    return resolved


def _unescape(text: str) -> str:
    """Decode mountinfo's octal escapes for space, tab, newline and backslash."""
    for code in ("040", "011", "012", "134"):
        text = text.replace(f"\\{code}", chr(int(code, 8)))
    return text
