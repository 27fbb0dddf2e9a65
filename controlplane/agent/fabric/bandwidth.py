"""Runs one side of a bandwidth test, with `ib_write_bw` or, if no adapter is named, over TCP."""

from __future__ import annotations

import asyncio
import shutil
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from akv.v1 import agent_pb2

from controlplane.agent.discovery.infiniband import ETHERNET, read_ports, roce_v2_gid
from controlplane.agent.fabric import tcp
from controlplane.agent.procfs import is_listening
from controlplane.agent.tasks import StepError, run_step
from controlplane.base.addresses import AddressError, canonical_host
from controlplane.base.bounded_command import CommandError, bounded_process, last_output
from controlplane.base.logging import get_logger

PROGRAM = "ib_write_bw"
MAX_SECONDS = 600
MAX_OUTPUT = 64 << 10
MARGIN_SECONDS = 60.0
# Both sides may install in turn, so twice this must fit into the leader's TEST_EXTRA_SECONDS.
INSTALL_SECONDS = 110.0
LISTEN_SECONDS = 30.0
LISTEN_POLL = 0.05
DEFAULT_BYTES = 1 << 20
_SERVER, _CLIENT = agent_pb2.FABRIC_TEST_SIDE_SERVER, agent_pb2.FABRIC_TEST_SIDE_CLIENT

Listening = Callable[[int], None]

_PEAK, _AVERAGE = "BW peak", "BW average"
_UNITS = {"Gb/sec": 1.0, "MB/sec": 8 * 2**20 / 1e9, "GiB/sec": 8 * 2**30 / 1e9}

log = get_logger("fabric")


class BandwidthTestError(Exception):
    """The request is invalid or the test failed."""


@dataclass(frozen=True, slots=True)
class FabricTestConfig:
    """The node's address, its sysfs root and an optional command that installs perftest."""

    address: str
    sys_root: Path
    install: Sequence[str] = ()


async def run_test(
    request: agent_pb2.FabricTestRequest, config: FabricTestConfig, on_listening: Listening
) -> agent_pb2.FabricTestResponse:
    """Run the server or client side of a test.

    Args:
        request: Side, adapter, peer and duration.
        config: This node's settings.
        on_listening: Called with the TCP port when the server is ready.

    Returns:
        The measured bandwidth in Gb/s, or a response with `error` set.
    """
    try:
        _check(request)
        if not request.hca:
            return await _over_tcp(request, config.address, on_listening)
        return await _over_verbs(request, config, on_listening)
    except (BandwidthTestError, tcp.TcpTestError, PerftestOutputError) as error:
        return agent_pb2.FabricTestResponse(request_id=request.request_id, error=str(error), gid_index=-1)


def _check(request: agent_pb2.FabricTestRequest) -> None:
    if request.side not in {_SERVER, _CLIENT}:
        raise BandwidthTestError("side must be server or client")
    if not 1 <= request.seconds <= MAX_SECONDS:
        raise BandwidthTestError(f"invalid test duration {request.seconds} s; use 1 to {MAX_SECONDS}")
    if request.tcp_port > 65535 or (request.side == _CLIENT and not request.tcp_port):
        raise BandwidthTestError(f"{request.tcp_port} is not a port")
    if request.side == _CLIENT:
        try:
            canonical_host(request.peer)
        except AddressError as error:
            raise BandwidthTestError(f"peer: {error}") from None


async def _over_tcp(
    request: agent_pb2.FabricTestRequest, address: str, on_listening: Listening
) -> agent_pb2.FabricTestResponse:
    if request.side == _SERVER:
        transfer = await tcp.serve(address, request.tcp_port, request.seconds, on_listening)
    else:
        size = request.message_bytes or DEFAULT_BYTES
        transfer = await tcp.send(request.peer, request.tcp_port, request.seconds, size)
    return agent_pb2.FabricTestResponse(
        request_id=request.request_id,
        peak_gbps=transfer.gbps,
        average_gbps=transfer.gbps,
        gid_index=-1,
        output=f"plain TCP, one connection: {transfer.count} bytes in {transfer.seconds:.3f} s",
    )


async def _over_verbs(
    request: agent_pb2.FabricTestRequest, config: FabricTestConfig, on_listening: Listening
) -> agent_pb2.FabricTestResponse:
    gid = _gid_index(request, config.sys_root)
    program = await _find_perftest(config.install)
    port = request.tcp_port or _free_port()
    command = perftest_command(program, request, port, gid)
    output = await _run(command, request, port, on_listening)
    bandwidth = parse_bandwidth(output)
    return agent_pb2.FabricTestResponse(
        request_id=request.request_id,
        peak_gbps=max(bandwidth.peak_gbps, bandwidth.average_gbps),  # timed tests report a peak of 0
        average_gbps=bandwidth.average_gbps,
        gid_index=gid,
        output=output[-MAX_OUTPUT:],
    )


async def _find_perftest(install: Sequence[str]) -> str:
    """Locate ib_write_bw, running the install command first if it is missing."""
    program = shutil.which(PROGRAM)
    if program is None and install:
        log.info("Installing perftest", command=install[0])
        try:
            await run_step(install, seconds=INSTALL_SECONDS)
        except StepError as error:
            raise BandwidthTestError(
                f"{PROGRAM} is not installed, and perftest_install failed: {error}"
            ) from error
        program = shutil.which(PROGRAM)
    if program is None:
        raise BandwidthTestError(
            f"{PROGRAM} is not installed on this node: install the package perftest, or set perftest_install"
        )
    return program


def perftest_command(
    program: str, request: agent_pb2.FabricTestRequest, tcp_port: int, gid_index: int
) -> list[str]:
    command = [program, "-d", request.hca, "-i", str(request.port or 1), "-p", str(tcp_port)]
    command += ["-s", str(request.message_bytes or DEFAULT_BYTES), "-D", str(request.seconds), "-F"]
    command += ["--report_gbits"]
    if gid_index >= 0:
        command += ["-x", str(gid_index)]
    if request.side == _CLIENT:
        command.append(request.peer)
    return command


def _gid_index(request: agent_pb2.FabricTestRequest, sys_root: Path) -> int:
    """Check that the port is active, and return its RoCE v2 GID index, or -1 for InfiniBand."""
    number = request.port or 1
    ports = [port for port in read_ports(sys_root) if (port.hca, port.port) == (request.hca, number)]
    if not ports:
        raise BandwidthTestError(f"this node has no adapter {request.hca[:40]!r} with a port {number}")
    if ports[0].state != "ACTIVE":
        raise BandwidthTestError(
            f"{request.hca}/{number} is {ports[0].state or 'in an unknown state'}, not ACTIVE"
        )
    if ports[0].link_layer != ETHERNET:
        return -1
    index = roce_v2_gid(sys_root, request.hca, number)
    if index is None:
        raise BandwidthTestError(f"{request.hca}/{number} has no RoCE v2 GID: give its interface an address")
    return index


async def _run(
    command: list[str], request: agent_pb2.FabricTestRequest, port: int, on_listening: Listening
) -> str:
    # The server also waits while the client installs perftest.
    margin = MARGIN_SECONDS + (INSTALL_SECONDS if request.side == _SERVER else 0.0)
    try:
        async with bounded_process(command, request.seconds + margin, merged=True) as process:
            if request.side == _SERVER:
                await _wait_listening(port, process)
                on_listening(port)
            output = (await last_output(process, 4 * MAX_OUTPUT)).decode("utf-8", "replace")
            code = await process.wait()
    except CommandError as error:
        raise BandwidthTestError(str(error)) from error
    if code != 0:
        raise BandwidthTestError(f"{PROGRAM} exited with code {code}: {_output_tail(output)}")
    return output


async def _wait_listening(port: int, process: asyncio.subprocess.Process) -> None:
    """Poll for the listening socket, because the server's output is buffered."""
    deadline = time.monotonic() + LISTEN_SECONDS
    while not is_listening(port):
        if process.returncode is not None or time.monotonic() > deadline:
            return
        await asyncio.sleep(LISTEN_POLL)


def _output_tail(output: str) -> str:
    return " | ".join(output.split("\n"))[-400:].strip(" |") or "no output"


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("", 0))
        return int(probe.getsockname()[1])


class PerftestOutputError(ValueError):
    """The perftest output has no valid result table."""


@dataclass(frozen=True, slots=True)
class Bandwidth:
    """Result for the largest message size, in 10^9 bits per second."""

    peak_gbps: float
    average_gbps: float


def parse_bandwidth(output: str) -> Bandwidth:
    """Parse the last row of perftest's table. Columns are found by name, as they vary between versions.

    Raises:
        PerftestOutputError: The table is missing or malformed.
    """
    heading: list[str] = []
    row: list[str] = []
    for line in output.splitlines():
        words = line.split()
        if line.strip().startswith("#bytes"):
            heading = _columns(line)
        elif heading and len(words) == len(heading) and words[0].isdecimal():
            row = words
    if not heading:
        raise PerftestOutputError("the output has no table of bandwidths")
    if not row:
        raise PerftestOutputError("the table of bandwidths has no row")
    return Bandwidth(_value(heading, row, _PEAK), _value(heading, row, _AVERAGE))


def _columns(line: str) -> list[str]:
    """Split the heading into column names, two of which contain a space."""
    return line.replace(f"{_PEAK}[", "BW-peak[").replace(f"{_AVERAGE}[", "BW-average[").split()


def _value(heading: list[str], row: list[str], name: str) -> float:
    start = name.replace(" ", "-") + "["
    for column, text in zip(heading, row, strict=True):
        if column.startswith(start):
            unit = column[len(start) : -1]
            if unit not in _UNITS:
                raise PerftestOutputError(f"the unit of {name} is {unit!r}, which is not known")
            try:
                return float(text) * _UNITS[unit]
            except ValueError:
                raise PerftestOutputError(f"{name} is {text!r}, not a number") from None
    raise PerftestOutputError(f"the table has no column {name!r}")
