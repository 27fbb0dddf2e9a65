"""Checks the users and rights of every process of akv's units, on a host that runs systemd."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass

CA_KEY = "/var/lib/awide-cluster/pki/ca.key"
CLUSTER_SECRETS = (
    CA_KEY,
    "/var/lib/awide-cluster/pki/key.pem",
    "/var/lib/etcd",
    "/run/awide-cluster/admin.sock",
)
OPENER = "controlplane.server.drives.opener"
# An exporter's user is allocated by systemd, and has the name of its unit.
USERS = {
    "akv-serve": "akv-serve",
    "akv-agent": "akv-agent",
    "akv-shards": "akv-agent",
    "awide-cluster": "awide",
    "awide-prometheus": "awide",
}
_CAP_NET_RAW = 1 << 13
_DYNAMIC_UIDS = range(61184, 65520)

# This script runs on the host as root. It tests file access with each process's uid and groups, in that
# process's mount namespace.
_SURVEY = r"""
import json, os, pwd, re, subprocess, sys
from pathlib import Path

def survey(proc):
    unit = re.search(r"/((?:akv|awide)-[^/@.]+)[^/]*\.service", (proc / "cgroup").read_text())
    status = dict(line.split(":", 1) for line in (proc / "status").read_text().splitlines())
    if unit is None or "Z" in status["State"]:
        return None
    uids, gid, groups = status["Uid"].split(), status["Gid"].split()[1], status["Groups"].split()
    script = 'for path; do [ ! -r "$path" ] || echo "r$path"; [ ! -w "$path" ] || echo "w$path"; done'
    access = subprocess.check_output(
        ["nsenter", "--target", proc.name, "--mount", "setpriv", "--reuid", uids[1], "--regid", gid,
         "--groups", ",".join([gid, *groups]), "sh", "-c", script, "sh", *sys.argv[1:]], text=True).split()
    links = [os.readlink(fd) for fd in (proc / "fd").iterdir()] if uids[1] == "0" else []
    unix = [line.split() for line in (proc / "net/unix").read_text().splitlines()[1:]]
    connected = {f"socket:[{fields[6]}]" for fields in unix if fields[5] == "03"}
    return {
        "pid": int(proc.name),
        "unit": unit[1],
        "command": (proc / "cmdline").read_text().replace("\0", " "),
        "uids": sorted(set(map(int, uids))),
        "user": next((user.pw_name for user in pwd.getpwall() if user.pw_uid == int(uids[1])), ""),
        "capabilities": int(status["CapPrm"], 16),
        "readable": [line[1:] for line in access if line[0] == "r"],
        "writable": [line[1:] for line in access if line[0] == "w"],
        "open_sockets": [link for link in links if link.startswith("socket:") and link not in connected],
    }

def survey_unless_gone(proc):
    for _ in range(5):  # It may close a descriptor meanwhile.
        try:
            return survey(proc)
        except (OSError, subprocess.CalledProcessError) as error:
            failure = error
    if proc.exists():
        raise failure

print(json.dumps(list(filter(None, map(survey_unless_gone, Path("/proc").glob("[0-9]*"))))))
"""

Shell = Callable[[str, str], str]


@dataclass(frozen=True, slots=True)
class UnitProcess:
    """A process of a unit.

    Attributes:
        unit: The unit's name without its suffix.
        uids: Its distinct real, effective, saved and file system uids.
        capabilities: The permitted set, as a mask.
        readable: The surveyed paths that the process may read.
        writable: The surveyed paths that the process may write.
        open_sockets: The sockets of a root process, except for connected Unix sockets. Empty for other users.
    """

    pid: int
    unit: str
    command: str
    uids: list[int]
    user: str
    capabilities: int
    readable: list[str]
    writable: list[str]
    open_sockets: list[str]


def unit_processes(shell: Shell, *paths: str) -> list[UnitProcess]:
    """List the processes of akv's units with their access to `paths`.

    Args:
        shell: Runs a command with the given input as the host's root, who needs SYS_ADMIN, SYS_CHROOT and
            SYS_PTRACE.
        paths: Files on the host.
    """
    return [UnitProcess(**fields) for fields in json.loads(shell(f"python3 - {' '.join(paths)}", _SURVEY))]


def assert_least_privilege(shell: Shell) -> None:
    """Assert the table of users in docs/cluster/security.md. No unit may be starting or reloading."""
    processes = unit_processes(shell, *CLUSTER_SECRETS)
    assert processes, "no unit of akv is running"
    has_key = shell(f"[ ! -e {CA_KEY} ] || echo yes", "").strip() == "yes"
    for process in processes:
        if 0 in process.uids:
            assert (process.unit, OPENER in process.command) == ("akv-serve", True), process
            assert process.open_sockets == [], process
            continue
        assert len(process.uids) == 1, process
        if process.unit.endswith("-exporter"):
            assert process.uids[0] in _DYNAMIC_UIDS, process
        else:
            assert process.user == USERS[process.unit], process
        assert process.capabilities == (_CAP_NET_RAW if process.unit == "akv-ping-exporter" else 0), process
        if process.user == "awide":
            # This also proves that the survey detects access.
            assert (CA_KEY in process.readable) == has_key, process
        else:
            assert process.readable + process.writable == [], process
