"""Test hosts as network namespaces on a private bridge.

Each network uses a random 127.x.y.0/24, so test traffic cannot leave the machine. Partitions are nftables
input rules. A namespace's name contains its owner's pid and start time, which lets the next run clean up
after a killed one.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.support.addresses import LoopbackNet
from tests.support.procs import GUARD, wait_until

_COMMAND_SECONDS = 60.0
_PREFIX = "akvt"
_NAME = re.compile(rf"{_PREFIX}-(\d+)-(\d+)-.+")
_REQUIRED_TOOLS = ("ip", "nft")
# Cluster API, etcd, exporters and the peers' requests. Blocking these leaves the cards reachable.
CONTROL_PORTS = (4419, 5000, 5001, 2379, 2380, 7891, 9090, 9427)
# `ip netns exec` has made a private mount namespace.
_MOUNT_ETC = 'for file in hosts resolv.conf; do mount --bind "$0/$file" "/etc/$file"; done; exec "$@"'
_FIREWALL = """
table inet akv {
  set cut { type ipv4_addr; }
  set cut_control { type ipv4_addr; }
  set cut_raft { type ipv4_addr; }
  chain input {
    type filter hook input priority 0; policy accept;
    ip saddr @cut drop
    ip saddr @cut_control tcp dport { %(ports)s } drop
    ip saddr @cut_control tcp sport { %(ports)s } drop
    ip saddr @cut_raft tcp dport 2380 drop
    ip saddr @cut_raft tcp sport 2380 drop
  }
}
"""


@functools.cache
def namespace_skip_reason() -> str | None:
    """Return the reason namespaces are unavailable, or None if they work."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [name for name in _REQUIRED_TOOLS if not Path(_find_tool(name)).is_absolute()]
    if missing:
        return f"there is no {', '.join(missing)} on PATH (iproute2, nftables)"
    try:  # root in a container may lack CAP_SYS_ADMIN
        _run("unshare", "--net", "--mount", "true")
    except (OSError, subprocess.SubprocessError) as error:
        return f"cannot create namespaces: {error}"
    return None


@dataclass(frozen=True)
class NetHost:
    name: str
    address: str
    namespace: str
    # A directory whose `hosts` and `resolv.conf` replace those in /etc.
    etc: Path | None = None

    def command(self, command: Sequence[str | Path]) -> list[str]:
        """Wrap `command` to run on this host and to be killed when the test process exits.

        Start it from a long-lived thread: the parent-death signal fires when the starting thread exits.
        """
        program = shutil.which(str(command[0])) or str(command[0])
        rest = [str(part) for part in command[1:]]
        mount = ["sh", "-ec", _MOUNT_ETC, str(self.etc)] if self.etc is not None else []
        return [*GUARD, _find_tool("ip"), "netns", "exec", self.namespace, *mount, program, *rest]

    def nft(self, script: str) -> None:
        """Change this host's firewall."""
        _nft(self, script)

    def run(self, program: str, *arguments: str) -> None:
        """Run a tool such as `tc` in this host's network namespace."""
        _run("ip", "netns", "exec", self.namespace, _find_tool(program), *arguments)

    def add_address(self, address: str) -> None:
        """Add an IPv4 address in a /24, or an IPv6 address in a /64. It is reachable only on the bridge."""
        options = (f"{address}/64", "nodad") if ":" in address else (f"{address}/24",)
        _ip(self.namespace, "address", "add", "dev", "eth0", *options)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Move the calling thread to this host. Sockets and threads that it creates there stay there."""
        with (
            open("/proc/thread-self/ns/net", "rb") as own,
            open(f"/run/netns/{self.namespace}", "rb") as host,
        ):
            _set_namespace(host.fileno())
            try:
                yield
            finally:
                _set_namespace(own.fileno())


@dataclass
class HostNetwork:
    """Context manager for a set of hosts. On exit it kills their processes and deletes the namespaces."""

    net: LoopbackNet = field(default_factory=LoopbackNet.pick)
    hosts: dict[str, NetHost] = field(default_factory=dict)
    etc: Path | None = None

    def __enter__(self) -> Self:
        remove_leftovers()
        _run("ip", "netns", "add", self._hub)
        try:
            _ip(self._hub, "link", "add", "br0", "type", "bridge", "forward_delay", "0")
            _ip(self._hub, "link", "set", "br0", "up")
        except BaseException:  # __exit__ is not called if __enter__ raises
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def _hub(self) -> str:
        return self._namespace("hub")

    def add(self, name: str) -> NetHost:
        """Create a host with the next address and attach it to the bridge."""
        number = len(self.hosts) + 1
        host = NetHost(name, self.net.host(number), self._namespace(name), self.etc)
        self.hosts[name] = host
        _run("ip", "netns", "add", host.namespace)
        link = f"veth{number}"
        _ip(host.namespace, "link", "add", "eth0", "type", "veth", "peer", "name", link, "netns", self._hub)
        _ip(self._hub, "link", "set", link, "master", "br0", "up")
        _ip(host.namespace, "link", "set", "lo", "up")
        # Route 127.0.0.0/8, except 127.0.0.1, over the veth link instead of loopback.
        localnet = "echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet"
        _run("ip", "netns", "exec", host.namespace, "sh", "-c", localnet)
        _ip(host.namespace, "route", "del", "local", "127.0.0.0/8", "dev", "lo", "table", "local")
        _ip(host.namespace, "address", "add", f"{host.address}/24", "dev", "eth0", "scope", "global")
        _ip(host.namespace, "link", "set", "eth0", "up")
        ports = ", ".join(map(str, CONTROL_PORTS))
        _run("ip", "netns", "exec", host.namespace, "nft", _FIREWALL % {"ports": ports})
        return host

    def move(self, host: NetHost, address: str) -> NetHost:
        """Give a host another address, and return its new description."""
        _ip(host.namespace, "address", "flush", "dev", "eth0")
        _ip(host.namespace, "address", "add", f"{address}/24", "dev", "eth0", "scope", "global")
        for other in self.hosts.values():
            _ip(other.namespace, "neighbour", "flush", "dev", "eth0")
        self.hosts[host.name] = replace(host, address=address)
        return self.hosts[host.name]

    def cut(self, one: NetHost, other: NetHost, *, control_only: bool = False) -> None:
        """Drop all traffic between two hosts, or only control-plane traffic."""
        self.cut_one_way(one, other, control_only=control_only)
        self.cut_one_way(other, one, control_only=control_only)

    def cut_one_way(self, source: NetHost, target: NetHost, *, control_only: bool = False) -> None:
        """Drop packets from `source` to `target` only."""
        address_set = "cut_control" if control_only else "cut"
        _nft(target, "add", "element", "inet", "akv", address_set, "{", source.address, "}")

    def cut_raft(self, one: NetHost, other: NetHost) -> None:
        """Drop only etcd peer traffic between two hosts."""
        for source, target in ((one, other), (other, one)):
            _nft(target, "add", "element", "inet", "akv", "cut_raft", "{", source.address, "}")

    def isolate(self, host: NetHost) -> None:
        """Cut the host off from every other one."""
        for other in self.hosts.values():
            if other is not host:
                self.cut(host, other)

    def heal(self) -> None:
        """Undo all cuts."""
        for host in self.hosts.values():
            _nft(host, "; ".join(f"flush set inet akv {name}" for name in ("cut", "cut_control", "cut_raft")))

    def close(self) -> None:
        _remove([*(host.namespace for host in self.hosts.values()), self._hub])
        self.hosts.clear()

    def _namespace(self, name: str) -> str:
        return (
            f"{_PREFIX}-{os.getpid()}-{_start_ticks(os.getpid())}-{self.net.second}.{self.net.third}-{name}"
        )


def remove_leftovers() -> None:
    """Remove the namespaces of runs whose process is gone, with the processes in them."""
    _remove([name for name in _namespaces() if _owner_is_gone(name)])


@contextlib.contextmanager
def host_network(etc: Path | None = None) -> Iterator[HostNetwork]:
    with HostNetwork(etc=etc) as network:
        yield network


def _owner_is_gone(namespace: str) -> bool:
    found = _NAME.fullmatch(namespace)
    return found is not None and _start_ticks(int(found[1])) != int(found[2])


def _start_ticks(pid: int) -> int:
    """Return a process's start time in clock ticks since boot, or 0 if it does not exist."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()[19])
    except (OSError, IndexError):
        return 0


def _namespaces() -> list[str]:
    lines = _run("ip", "netns", "list").splitlines()
    return [line.split()[0] for line in lines if line.strip()]


def _remove(namespaces: list[str]) -> None:
    """Delete namespaces, tolerating concurrent deletion by another run."""
    for namespace in set(namespaces) & set(_namespaces()):
        with contextlib.suppress(subprocess.CalledProcessError):
            wait_until(functools.partial(_kill_processes, namespace), f"{namespace} has no process", 10.0)
            _run("ip", "netns", "delete", namespace)


def _kill_processes(namespace: str) -> bool:
    """Kill the namespace's processes. Returns True if it was already empty."""
    pids = [int(pid) for pid in _run("ip", "netns", "pids", namespace).split()]
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return not pids


def _set_namespace(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0) != 0:
        raise OSError(ctypes.get_errno(), "setns failed")


def _nft(host: NetHost, *arguments: str) -> None:
    _run("ip", "netns", "exec", host.namespace, "nft", *arguments)


def _ip(namespace: str, *arguments: str) -> None:
    _run("ip", "-n", namespace, *arguments)


def _run(program: str, *arguments: str) -> str:
    command = [_find_tool(program), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=_COMMAND_SECONDS, check=False)
    if result.returncode != 0:
        error = subprocess.CalledProcessError(result.returncode, command, result.stdout, result.stderr)
        error.add_note(result.stderr.strip())
        raise error
    return result.stdout


def _find_tool(program: str) -> str:
    found = shutil.which(program, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    return found or program
