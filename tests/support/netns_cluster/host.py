"""A storage host in a network namespace: cluster service, etcd member, exporter and software cards."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from tests.hosts import NetHost
from tests.support.clock import SkewedClock
from tests.support.cluster_hosts import START_SECONDS, ClusterHost
from tests.support.procs import START, Mark, Program, suspend, wait_until
from tests.support.softcard import card_cli, softcard_program

CARD_PORT = 4420
CAPACITY = "192M"
# Duty cycle of a slow card. A stall is far shorter than any timeout.
STALL_SECONDS, RUN_SECONDS = 0.15, 0.05


@dataclass(frozen=True)
class CardSpec:
    serial: str
    device: str = "xdp0"
    port: int = CARD_PORT

    @property
    def nqn(self) -> str:
        return f"nqn.2026-01.test:{self.serial.lower()}"


@dataclass
class StorageHost(ClusterHost):
    """A host with real cards, whose card CLI output a test can alter."""

    net: NetHost = field(default_factory=lambda: NetHost("", "", ""))
    specs: dict[str, CardSpec] = field(default_factory=dict)
    cards: dict[str, Program] = field(default_factory=dict, repr=False)
    # Further options of the cards, and a command prefix such as `Build.launcher`, for the next start.
    card_options: Sequence[str] = ()
    launcher: Sequence[str] = ()
    # Unix times at which suspended processes were resumed.
    resumed_at: list[float] = field(default_factory=list)
    _suspended: set[int] = field(default_factory=set)
    _slow: list[SlowProcess] = field(default_factory=list, repr=False)
    _faulty: set[str] = field(default_factory=set)
    _services: list[Program] = field(default_factory=list, repr=False)

    @classmethod
    def of(
        cls, net: NetHost, directory: Path, *specs: CardSpec, witness: bool = False, secure: bool = False
    ) -> Self:
        """Create a host with these cards, without starting anything."""
        host = cls(net.name, net.address, directory, witness, secure, net=net)
        host.specs = {spec.serial: spec for spec in specs}
        host.restore_card_cli()
        return host

    def wrap_command(self, command: list[str]) -> list[str]:
        return self.net.command([*self.launcher, *command])

    @property
    def clock(self) -> SkewedClock:
        return SkewedClock(self.directory / "clock")

    @property
    def environment(self) -> Mapping[str, str]:
        return self.clock.environment

    @property
    def card_state(self) -> Path:
        path = self.directory / "cards.d"
        path.mkdir(parents=True, exist_ok=True)
        return path

    def start_all(self) -> None:
        """Start all stopped processes and wait until they are ready."""
        wait_for("ready", self.spawn_all())

    def spawn_all(self) -> list[Program]:
        """Start all stopped processes, and return those to wait for."""
        started = [
            self.spawn_card(spec) for spec in self.specs.values() if not running(self.cards.get(spec.serial))
        ]
        if not running(self.exporter):
            exporter = self.spawn_exporter()
            started += [] if self.exporters_wait else [exporter]
        if not running(self.service):
            started.append(self.spawn())
        return started

    def spawn(self) -> Program:
        service = super().spawn()
        self._services.append(service)
        return service

    def logged(self, *names: str, after: Mark) -> list[dict[str, Any]]:
        """Return the service's log events with these names, across restarts."""
        events = (event for service in self._services for event in service.events(after=after))
        return [event for event in events if event.get("event") in names]

    def start_card(self, spec: CardSpec) -> Program:
        program = self.spawn_card(spec)
        wait_for("ready", [program])
        return program

    def spawn_card(self, spec: CardSpec) -> Program:
        """Start a file-backed card without waiting for it."""
        self.specs[spec.serial] = spec
        command = [
            softcard_program(),
            "serve",
            "--id",
            spec.device,
            "--serial",
            spec.serial,
            "--nqn",
            spec.nqn,
        ]
        command += ["--listen", f"{self.address}:{spec.port}", "--capacity", CAPACITY]
        command += [
            "--state-dir",
            str(self.card_state),
            "--file",
            str(self.card_file(spec.serial)),
            *self.card_options,
        ]
        program = Program(self.wrap_command(command), name=f"card-{spec.serial}")
        self.cards[spec.serial] = program
        return program

    def card_file(self, serial: str) -> Path:
        return self.directory / f"{serial}.card"

    def inject(self, serial: str, fault: str) -> None:
        """Run `akv-softcard ctl fault` on a card. `resume` clears the fault."""
        self._faulty.add(serial)
        card = ("--state-dir", str(self.card_state), "--id", self.specs[serial].device)
        result = card_cli("ctl", *card, "fault", *fault.split())
        assert result.returncode == 0, result.stderr

    def restore_card_cli(self) -> None:
        self.set_cli(f"exec {self._real_cli}")

    def report_sick(self, serial: str) -> None:
        """Make the card CLI report a card as stopped although it keeps serving."""
        self._patch_card_cli(
            f"for c in d['cards']: c['state'] = 'stopped' if c['serial'] == {serial!r} else c['state']"
        )

    def hide_cards(self, *serials: str) -> None:
        """Omit cards from the card CLI's output."""
        self._patch_card_cli(f"d['cards'] = [c for c in d['cards'] if c['serial'] not in {set(serials)!r}]")

    def _patch_card_cli(self, edit: str) -> None:
        """Pipe the real CLI's output through `edit`, a Python statement that modifies the document `d`."""
        script = f"import json, sys\nd = json.load(sys.stdin)\n{edit}\njson.dump(d, sys.stdout)"
        self.set_cli(f"{self._real_cli} | {sys.executable} -I -S -c {shlex.quote(script)}")

    @property
    def _real_cli(self) -> str:
        command = [softcard_program(), "list", "--json", "--state-dir", str(self.card_state)]
        return shlex.join(command)

    def processes(self) -> list[Program]:
        """Return the running processes, except etcd, which is a child of the service."""
        programs = [*self.cards.values(), self.exporter, self.service]
        return [program for program in programs if program is not None and running(program)]

    def remove_cards(self) -> None:
        """Stop the cards and delete their records, so that the card CLI no longer lists them."""
        for card in self.cards.values():
            card.stop()
        self.cards.clear()
        self.specs.clear()
        shutil.rmtree(self.card_state)

    def power_off(self) -> None:
        """Kill all processes at the same instant."""
        programs = self.processes()
        for program in programs:
            os.kill(program.pid, signal.SIGKILL)
        for program in programs:
            program.kill()

    def lose_disk(self) -> None:
        """Delete etcd's data directory under the running service."""
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def wipe(self) -> None:
        """Erase the cluster state and logs of a stopped host."""
        assert not running(self.service)
        self.service = None
        self._services.clear()
        shutil.rmtree(self.data_dir, ignore_errors=True)
        shutil.rmtree(self.member_file.parent, ignore_errors=True)

    def suspend(self, *pids: int) -> None:
        for pid in pids:
            self._suspended.add(pid)
            suspend(pid)

    def responds(self, program: Program | None) -> bool:
        """Return True if the process is neither dead nor suspended."""
        return program is not None and running(program) and program.pid not in self._suspended

    def slow_down(self, pid: int) -> None:
        """Stall a process repeatedly until `resume`."""
        self._slow.append(SlowProcess(pid))

    def resume(self) -> None:
        """Undo `suspend`, `slow_down` and `inject`."""
        while self._slow:
            self._slow.pop().stop()
        if self._suspended:
            self.resumed_at.append(time.time())
        for pid in self._suspended:
            if Path(f"/proc/{pid}").exists():
                os.kill(pid, signal.SIGCONT)
        self._suspended.clear()
        for serial in list(self._faulty):
            if running(self.cards.get(serial)):
                self.inject(serial, "clear")
        self._faulty.clear()

    def wait_etcd(self, other_than: int = 0, seconds: float = 30.0) -> int:
        """Wait for an etcd process whose pid is not `other_than`, and return its pid."""
        return wait_until(
            lambda: _pid_other_than(self.etcd_pid, other_than), f"{self.name} runs etcd", seconds
        )

    def kill_all(self) -> None:
        while self._slow:
            self._slow.pop().stop()
        super().kill_all()
        for card in self.cards.values():
            card.kill()


class SlowProcess:
    """Alternately suspends and resumes a process."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"slow-{pid}", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            while not self._stopping.is_set():
                os.kill(self._pid, signal.SIGSTOP)
                self._stopping.wait(STALL_SECONDS)
                os.kill(self._pid, signal.SIGCONT)
                self._stopping.wait(RUN_SECONDS)


def wait_for(event: str, started: Iterable[Program]) -> None:
    """Wait until every process has logged the event."""
    for program in started:
        program.wait_event(event, START_SECONDS, after=START)


def running(program: Program | None) -> bool:
    return program is not None and program.returncode is None


def _pid_other_than(find: Callable[[], int], other_than: int) -> int:
    try:
        pid = find()
    except (AssertionError, OSError):
        return 0
    return 0 if pid == other_than else pid
