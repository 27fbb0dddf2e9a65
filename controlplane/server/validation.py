"""Checks that a gateway could start with new settings, for a reload and for `--validate-config`."""

from __future__ import annotations

import json
import os
import re
import socket
import stat
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from controlplane.base.addresses import parse_host_port
from controlplane.base.config.errors import ConfigError
from controlplane.base.files import write_atomically
from controlplane.gateway.config import checks
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.gateway.server_paths import ServerPaths, may_be_served
from controlplane.server.budget import Budget, plan_budget, this_machine
from controlplane.server.settings import ANY_CARD, names_cards, origin_name
from dataplane.resources import check_dhchap_secrets, check_resources

_FILE = "baseline.json"
_PEER_CREDENTIALS = struct.Struct("3i")
# Matches an arena of hugepages in /proc/PID/smaps (dataplane/core/arena/region.cpp), and captures its KiB.
_HUGE_ARENA = re.compile(rb"/memfd:akv-session .*\nSize: +(\d+) kB\nKernelPageSize: +2048 kB")


@dataclass(frozen=True, slots=True)
class Baseline:
    """The state of a server against which new settings are checked.

    Attributes:
        defaults: The gateway settings that apply unless the user chooses others.
        ports: The TCP ports that the server would release for the new settings.
        sockets: The dataplane's Unix sockets, beginning with its control socket.
        max_age: The limit that the server keeps until it restarts, or None if the settings may have any.
    """

    defaults: Mapping[str, object]
    ports: Sequence[int] = ()
    sockets: Sequence[str] = ()
    max_age: int | None = None

    @classmethod
    def of_server(
        cls, defaults: Mapping[str, object], metrics: str | None, gateway: GatewayConfig | None
    ) -> Baseline:
        # The server reserves the default port of the dataplane's probes even while no process listens there.
        addresses = (metrics, defaults.get("dataplane_probes"))
        ports = [parse_host_port(str(address)).port for address in addresses if address]
        if gateway is None:
            return cls(defaults, ports)
        if gateway.dataplane_probes:
            ports.append(parse_host_port(gateway.dataplane_probes).port)
        if gateway.port:
            ports.append(gateway.port)
        return cls(defaults, ports, [gateway.dataplane_socket, gateway.client_socket])

    @classmethod
    def before_start(cls, paths: ServerPaths, group: int, chosen: Mapping[str, object]) -> Baseline:
        """Estimate the defaults without inspecting the drives, and therefore without the cards' memory."""
        pool_size = chosen.get("thread_pool_size")
        budget = plan_budget(this_machine(), [], workers=pool_size if isinstance(pool_size, int) else None)
        defaults = host_defaults(paths, group, budget)
        if names_cards(chosen):
            return cls(defaults | {"thread_pool_size": "auto"})
        return cls(defaults | {"thread_pool_size": budget.workers, "storage_devices": [ANY_CARD]})

    @classmethod
    def load(cls, paths: ServerPaths) -> Baseline | None:
        with suppress(OSError, ValueError, TypeError):
            return cls(**json.loads((paths.work / _FILE).read_bytes()))
        return None

    def save(self, paths: ServerPaths) -> None:
        """Save the baseline for `--validate-config`, which runs in another process."""
        with suppress(OSError):  # A full disk must not fail a reload that has taken effect.
            write_atomically(paths.work / _FILE, json.dumps(asdict(self)), 0o600, durable=False)


def host_defaults(paths: ServerPaths, group: int, budget: Budget) -> dict[str, object]:
    """Return the gateway's default settings that are the same in every mode."""
    return {
        "shared_memory_size": budget.shared_memory,
        "memory_limit": budget.dataplane_memory,
        "client_socket": str(paths.bound_gateway_socket),
        "client_socket_group": group,
        "dataplane_socket": str(paths.dataplane_socket),
        "status_file": str(paths.status_file),
        "state_dir": str(paths.work),
    }


def require_runnable(file: Path | None, chosen: Mapping[str, object], baseline: Baseline) -> None:
    """Run the startup checks of both gateway processes on the user's settings `chosen`, from `file`.

    Raises:
        ConfigError: This user could not start the gateway on this host.
    """
    origin = origin_name(file)
    config = GatewayConfig.load(origin, {**baseline.defaults, **chosen}, os.environ)
    # The server creates its default directories itself, possibly as root.
    prepared = [key for key, value in baseline.defaults.items() if getattr(config, key, None) == value]
    adapted: dict[checks.Check, checks.Check] = {
        checks.check_port: partial(checks.check_port, held_ports=baseline.ports),
        checks.check_directories: partial(checks.check_directories, skipped=prepared),
    }
    at_startup = dict.fromkeys((*checks.DATAPLANE_CHECKS, *checks.CONTROL_CHECKS))
    problems = checks.check_machine(config, tuple(adapted.get(check, check) for check in at_startup))
    problems += checks.check_http_addresses(config, baseline.ports)
    problems += _shared_port_problems(config)
    problems += _socket_problems(config, baseline.sockets)
    problems += check_dhchap_secrets(config)
    if baseline.max_age not in (None, config.max_age):
        problems.append("max_age: a reload cannot change the limit; restart the server")
    held_hugepage_bytes = (
        _hugepage_bytes(baseline.sockets[0]) if baseline.sockets and config.hugepages_size else 0
    )
    problems += check_resources(config, held_hugepage_bytes)
    if problems:
        raise ConfigError(origin, GatewayConfig.name_variables(problems, os.environ))


def _shared_port_problems(config: GatewayConfig) -> list[str]:
    listeners = {"port": (config.bind_address, config.port)} if config.port else {}
    problems = []
    for key, text in (("metrics", config.metrics), ("dataplane_probes", config.dataplane_probes)):
        if text is None:
            continue
        address = parse_host_port(text)
        for other, (host, port) in listeners.items():
            overlaps = host == address.host or any(
                ip_address(ip).is_unspecified for ip in (host, address.host)
            )
            if port == address.port and overlaps:
                problems.append(f"{other}: port {port} is also used by {key}; choose another port")
        listeners[key] = (address.host, address.port)
    return problems


def _socket_problems(config: GatewayConfig, held: Sequence[str]) -> list[str]:
    problems = []
    for key in ("dataplane_socket", "client_socket"):
        path = getattr(config, key)
        if path in held or not os.path.lexists(path):
            continue
        if not stat.S_ISSOCK(os.lstat(path).st_mode) or may_be_served(Path(path)):
            problems.append(f"{key}: {path!r} is in use or is not a socket; choose another path")
    return problems


def _hugepage_bytes(dataplane_socket: str) -> int:
    """Return the bytes of hugepages in the arenas of the dataplane that listens on a socket, if any."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        probe.connect(dataplane_socket)
        credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
        pid, _, _ = _PEER_CREDENTIALS.unpack(credentials)
        return 1024 * sum(map(int, _HUGE_ARENA.findall(Path(f"/proc/{pid}/smaps").read_bytes())))
    return 0
