"""Finds the subnet managers of an InfiniBand port with sminfo and saquery."""

from __future__ import annotations

import re
import subprocess

from akv.v1 import agent_pb2
from controlplane.fleet.agent.discovery.infiniband import ETHERNET

QUERY_SECONDS = 3.0
MAX_MANAGERS = 16
# SMInfo.SMState (InfiniBand Architecture Specification, volume 1, 14.2.5.13).
_STATES = {"0": "inactive", "1": "discovering", "2": "standby", "3": "master"}
_SMINFO = re.compile(
    r"sm lid (?P<lid>\d+) sm guid 0x(?P<guid>[0-9a-f]+), activity count \d+ "
    r"priority (?P<priority>\d+) state (?P<state>\d+)"
)
_SMINFO_RECORD = re.compile(
    r"LID\.+(?P<lid>\d+).*?GUID\.+0x(?P<guid>[0-9a-f]+).*?"
    r"Priority\.+(?P<priority>\d+)\s+SMState\.+(?P<state>\d+)",
    re.DOTALL,
)


class _QueryError(Exception):
    pass


def query_subnet_managers(port: agent_pb2.IbPort) -> agent_pb2.IbPort:
    """Query the managers of an active InfiniBand port. Blocks for up to twice QUERY_SECONDS.

    Returns:
        A message with only the `sm_*` and `subnet_managers*` fields, to be merged into the port.
    """
    found = agent_pb2.IbPort()
    if port.link_layer == ETHERNET or port.state != "ACTIVE":
        return found
    try:
        master = _query(port, _SMINFO, "sminfo")[0]
    except _QueryError as error:
        # Skip saquery. It queries the same master subnet manager, so it would only time out.
        return agent_pb2.IbPort(sm_error=str(error), subnet_managers_error=str(error))
    found.sm_guid, found.sm_lid = master.guid, master.lid
    found.sm_priority, found.sm_state = master.priority, master.state
    try:
        found.subnet_managers.extend(_query(port, _SMINFO_RECORD, "saquery", "SMInfoRecord"))
    except _QueryError as error:
        found.subnet_managers.append(master)
        found.subnet_managers_error = str(error)
    return found


def _query(
    port: agent_pb2.IbPort, record: re.Pattern[str], program: str, *arguments: str
) -> list[agent_pb2.SubnetManager]:
    """Run a program and return the subnet managers that it prints, master first.

    Raises:
        _QueryError: The program could not run, timed out or printed no manager.
    """
    command = [program, "-C", port.hca, "-P", str(port.port), *arguments]
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=QUERY_SECONDS, check=False
        )
    except FileNotFoundError:
        raise _QueryError(f"{program} is not installed; install infiniband-diags") from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise _QueryError(f"{program}: {error}") from error
    managers = [
        agent_pb2.SubnetManager(
            guid=match["guid"].zfill(16),
            lid=int(match["lid"]),
            priority=int(match["priority"]),
            state=_STATES.get(match["state"], "inactive"),
        )
        for match in record.finditer(result.stdout)
    ]
    if not managers:
        last_line = (result.stderr + result.stdout).strip().rpartition("\n")[2]
        raise _QueryError(f"{program} found no subnet manager ({last_line[:200] or 'no output'})")
    return sorted(managers, key=lambda manager: (manager.state != "master", manager.guid))[:MAX_MANAGERS]
