"""An InfiniBand fabric simulated by ibsim, managed by real opensm and queried by real infiniband-diags."""

from __future__ import annotations

import os
import shlex
import subprocess
import textwrap
import uuid
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.agents import agent_process
from tests.support.prerequisites import require_programs
from tests.support.procs import DEFAULT_TIMEOUT, START, Program, mark_logs, wait_until
from tests.support.sysfs import infiniband

# Device, port, device, port. A device with more than one cable is a switch.
Cable = tuple[str, int, str, int]

# Fail over quickly.
_OPENSM_CONFIG = "sminfo_polling_timeout 1000\npolling_retry_number 3\nsweep_interval 2\n"


class SimulatedFabric:
    def __init__(self, folder: Path, stack: ExitStack) -> None:
        require_programs("ibsim", "opensm", "ibstat")
        self._folder = folder
        self._stack = stack
        self._managers: dict[str, Program] = {}
        self._socket = f"IBSIM_SOCKNAME=akv-{uuid.uuid4().hex[:12]}"
        os.mkfifo(folder / "console")
        script = "exec stdbuf -oL ibsim -s topology <>console"
        self._simulator = stack.enter_context(Program(self._command("sh", "-c", script), name="ibsim"))
        self._simulator.wait_line("Network simulator ready", after=START)

    def console(self, command: str) -> None:
        """Run an ibsim command such as `Unlink "leaf"[1]`, and wait until it has taken effect."""
        marker = f"# {uuid.uuid4()}"  # ibsim echoes comments
        (self._folder / "script").write_text(f"{command}\n{marker}\n")
        mark = mark_logs()
        (self._folder / "console").write_text("!script\n")
        self._simulator.wait_line(marker, after=mark)

    def run(self, host: str, *command: str) -> str:
        """Run a diagnostic tool on a simulated host, and return its output."""
        return subprocess.run(
            self._on(host, *command), capture_output=True, text=True, timeout=DEFAULT_TIMEOUT, check=False
        ).stdout

    def port_guid(self, host: str) -> str:
        return self.run(host, "ibstat", "-p").strip().removeprefix("0x")

    def start_manager(self, host: str, priority: int) -> None:
        """Start opensm, and wait until the master lists it."""
        state = self._folder / f"opensm-{priority}"
        state.mkdir(exist_ok=True)
        command = self._on(host, "opensm", "-F", "opensm.conf", "-f", f"{state}/log", "-p", str(priority))
        guid = self.port_guid(host)
        with self._managers_suspended():
            manager = Program(
                ["env", f"OSM_TMP_DIR={state}", f"OSM_CACHE_DIR={state}", *command], name="opensm"
            )
            self._stack.callback(manager.kill)  # a clean exit takes ten seconds
            self._wait_manager_responds(host)
        self._managers[host] = manager
        wait_until(lambda: guid in self.run(host, "saquery", "SMIR"), f"the master lists {host}", every=0.3)

    def kill_manager(self, host: str) -> None:
        manager = self._managers.pop(host)
        with self._managers_suspended():
            # A response shows that the manager has also answered the other managers' last requests.
            self._wait_manager_responds(host)
            manager.kill()

    @contextmanager
    def _managers_suspended(self) -> Iterator[None]:
        """Suspend the running subnet managers, so that they do not query a manager that starts or exits.

        ibsim never times out a request that it has delivered, so an unanswered request blocks all further
        sweeps.
        """
        with ExitStack() as stack:
            for manager in self._managers.values():
                manager.suspend()
                stack.callback(manager.resume)
            yield

    def _wait_manager_responds(self, host: str) -> None:
        guid = f"sm guid {int(self.port_guid(host), 16):#x},"
        wait_until(lambda: guid in self.run(host, "sminfo", "-D", "0"), f"opensm runs on {host}", every=0.1)

    def start_agent(self, host: str, cluster: str) -> Program:
        """Start an agent on a simulated host, with a fake sysfs because ibsim's sysfs is only temporary."""
        folder = self._folder / host
        gid = ":".join(textwrap.wrap(f"fe80{self.port_guid(host):0>28}", 4))
        infiniband(folder / "sys", "ibsim0", 1, rate="100 Gb/sec (4X EDR)", **{"gids/0": gid})
        for tool in ("ibnetdiscover", "sminfo", "saquery"):
            (folder / tool).write_text(f'#!/bin/sh\nexec {shlex.join(self._on(host, tool))} "$@"\n')
            (folder / tool).chmod(0o755)
        environment = {"PATH": f"{folder}:{os.environ['PATH']}"}
        return self._stack.enter_context(
            agent_process(folder, cluster, environment, sys_root=str(folder / "sys"))
        )

    def _on(self, host: str, *command: str) -> list[str]:
        return self._command(f"SIM_HOST={host}", "ibsim-run", *command)

    def _command(self, *command: str) -> list[str]:
        # Clients of ibsim leave files in their working directory.
        return ["env", "-C", str(self._folder), "PATH=/usr/sbin:/usr/bin:/bin", self._socket, *command]


@contextmanager
def simulated_fabric(folder: Path, cables: Sequence[Cable]) -> Iterator[SimulatedFabric]:
    """Run ibsim with 4xEDR links. Everything that is started through it stops on exit."""
    ports: dict[str, list[str]] = defaultdict(list)
    for one, port, other, other_port in cables:
        ports[one].append(f'[{port}] "{other}"[{other_port}] # lid 0 4xEDR\n')
        ports[other].append(f'[{other_port}] "{one}"[{port}] # lid 0 4xEDR\n')
    records = [
        f'{"Switch 8" if len(lines) > 1 else "Hca 1"} "{name}"\n' + "".join(lines)
        for name, lines in ports.items()
    ]
    folder.mkdir(exist_ok=True)
    (folder / "topology").write_text("\n".join(records))
    (folder / "opensm.conf").write_text(_OPENSM_CONFIG)
    with ExitStack() as stack:
        yield SimulatedFabric(folder, stack)
