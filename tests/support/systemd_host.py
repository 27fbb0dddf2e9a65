"""Containers that boot systemd and have a release of akv at /dist, but no route to any other network."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.k8s.commands import image, run, succeeds, wait_for

INSTALLER = "/dist/deploy/install-awide-cluster.sh"
PYTHON = "/opt/awide/venv/bin/python"
# systemd needs SYS_ADMIN to apply the units' file system restrictions. nsenter needs SYS_CHROOT and
# SYS_PTRACE.
_CAPABILITIES = "SYS_ADMIN,SYS_CHROOT,SYS_PTRACE,NET_RAW,MKNOD"


class SystemdHost:
    """A booted container."""

    def __init__(self, name: str) -> None:
        self.name = name

    def shell(self, command: str, stdin: str = "") -> str:
        """Run bash as root, and return its output. Raises CommandError if it fails."""
        return run(*self._exec, command, stdin=stdin).strip()

    def succeeds(self, command: str) -> bool:
        return succeeds(*self._exec, command)

    def wait(self, command: str) -> None:
        """Repeat a command until it succeeds."""
        wait_for(lambda: self.succeeds(command), f"{command} on {self.name}")

    def mark_journal(self) -> str:
        """Return the current time, for `wait_journal`. Call it before the action whose line is expected."""
        return self.shell("date +@%s.%6N")

    def wait_journal(self, unit: str, pattern: str, *, after: str) -> None:
        """Wait until a unit logs a line that follows the mark and matches a pattern of `grep`."""
        self.wait(f"journalctl --unit {unit} --since {after} | grep {shlex.quote(pattern)}")

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit."""
        return self.shell(f"systemctl show --value --property {name} {unit}")

    def power_off(self) -> None:
        run("podman", "stop", "--time=120", self.name)

    def power_on(self) -> None:
        run("podman", "start", self.name)
        self.wait("systemctl is-active multi-user.target")

    @property
    def _exec(self) -> tuple[str, ...]:
        return ("podman", "exec", "--interactive", self.name, "bash", "-euc")


@contextmanager
def systemd_host(
    name: str, mounts: Mapping[str, Path], log_dir: Path, options: Sequence[str] = (), network: str = "none"
) -> Iterator[SystemdHost]:
    """Boot a host, and remove it afterwards.

    Args:
        name: The name of the container and of the host.
        mounts: Directories to mount read-only, by their paths in the container.
        log_dir: Receives the journal as NAME.log.
        options: Further options of `podman create`.
        network: The value of its `--network`.
    """
    volumes = [f"--volume={source}:{target}:ro" for target, source in mounts.items()]
    common = ["--systemd=always", f"--cap-add={_CAPABILITIES}", f"--network={network}", f"--hostname={name}"]
    run("podman", "create", f"--name={name}", *common, *volumes, *options, image("systemd"))
    host = SystemdHost(name)
    try:
        host.power_on()
        host.shell("install -m 600 /dev/null /srv/card")  # the drive of the tests
        yield host
    finally:
        logs = "journalctl --no-pager; tail -n 500 /var/lib/akv/server/*.log /var/log/adp/*.log || true"
        try:
            (log_dir / f"{name}.log").write_text(host.shell(logs))
        finally:
            run("podman", "rm", "--force", "--time=0", name)
