"""Runs one side of a bandwidth test, with `ib_write_bw` or, if no adapter is named, with `iperf3`."""

from __future__ import annotations

import asyncio
import json
import shutil
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from akv.v1 import agent_pb2
from controlplane.base.addresses import AddressError, canonical_host
from controlplane.base.bounded_command import CommandError, bounded_process, last_output
from controlplane.base.logging import get_logger
from controlplane.base.tasks import until_first
from controlplane.fleet.agent.discovery.infiniband import ETHERNET, port_state, read_ports, roce_v2_gid
from controlplane.fleet.agent.ports import is_listening
from controlplane.fleet.agent.tasks import StepError, run_step

PROGRAM = "ib_write_bw"
IPERF = "iperf3"
IPERF_MAX_BYTES = 1 << 20
IPERF_CONNECT_MS = 10_000
LINK_POLL = 0.5
MAX_SECONDS = 600
MAX_OUTPUT = 64 << 10
MARGIN_SECONDS = 60.0
# Timeout of perftest's installation. The server and then the client may each install perftest, so the
# leader's TEST_EXTRA_SECONDS must exceed twice this value.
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
    except (BandwidthTestError, PerftestOutputError) as error:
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
    if shutil.which(IPERF) is None:
        raise BandwidthTestError(f"{IPERF} is not installed on this node: install the package iperf3")
    port = request.tcp_port or _free_port()
    command = [IPERF, "--json", "--interval", "0", "--bind", address, "--port", str(port)]
    if request.side == _SERVER:
        command += ["--server", "--one-off"]
    else:
        length = min(request.message_bytes or DEFAULT_BYTES, IPERF_MAX_BYTES)
        command += ["--client", request.peer, "--time", str(request.seconds), "--length", str(length)]
        command += ["--connect-timeout", str(IPERF_CONNECT_MS)]
    output = await _run(command, request, port, on_listening)
    gbps = parse_iperf(output)
    return agent_pb2.FabricTestResponse(
        request_id=request.request_id,
        peak_gbps=gbps,
        average_gbps=gbps,
        gid_index=-1,
        output=output[-MAX_OUTPUT:],
    )


def parse_iperf(output: str) -> float:
    """Return the receiver's bandwidth in Gb/s from iperf3's JSON report.

    Raises:
        BandwidthTestError: The report is malformed or contains an error.
    """
    try:
        # Warnings from stderr may surround the report.
        report, _ = json.JSONDecoder().raw_decode(output, output.index("{"))
        if "error" in report:  # some versions of iperf3 exit with 0 after an error
            raise BandwidthTestError(f"{IPERF}: {report['error']}")
        return float(report["end"]["sum_received"]["bits_per_second"]) / 1e9
    except (ValueError, KeyError, TypeError):
        raise BandwidthTestError(f"{IPERF} printed no result: {_output_tail(output)}") from None


async def _over_verbs(
    request: agent_pb2.FabricTestRequest, config: FabricTestConfig, on_listening: Listening
) -> agent_pb2.FabricTestResponse:
    gid = _gid_index(request, config.sys_root)
    program = await _find_perftest(config.install)
    port = request.tcp_port or _free_port()
    command = perftest_command(program, request, port, gid)
    output = await until_first(
        _watch_link(request, config.sys_root), _run(command, request, port, on_listening)
    )
    bandwidth = parse_bandwidth(output)
    return agent_pb2.FabricTestResponse(
        request_id=request.request_id,
        peak_gbps=max(bandwidth.peak_gbps, bandwidth.average_gbps),  # timed tests report a peak of 0
        average_gbps=bandwidth.average_gbps,
        gid_index=gid,
        output=output[-MAX_OUTPUT:],
    )


async def _watch_link(request: agent_pb2.FabricTestRequest, sys_root: Path) -> NoReturn:
    """Raise BandwidthTestError as soon as the tested port goes down.

    Without this check, perftest would hang, or report a low bandwidth without the cause.
    """
    number = request.port or 1
    while True:
        state = port_state(sys_root, request.hca, number)
        if state != "ACTIVE":
            raise BandwidthTestError(f"{request.hca}/{number} went {state} during the test: check its link")
        await asyncio.sleep(LINK_POLL)


async def _find_perftest(install: Sequence[str]) -> str:
    """Return the path of ib_write_bw. If the program is missing, run the `install` command first."""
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
    """Build the command line of `ib_write_bw`. `gid_index` is -1 for InfiniBand, which needs no GID."""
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
    # The server needs a longer timeout, because it may have to wait while the client installs perftest.
    margin = MARGIN_SECONDS + (INSTALL_SECONDS if request.side == _SERVER else 0.0)
    name = Path(command[0]).name
    # Have the kernel kill the test program if the agent dies, so that no test server is left listening.
    command = ["setpriv", "--pdeathsig", "KILL", *command]
    try:
        async with bounded_process(
            command, request.seconds + margin, merged=True, display_name=name
        ) as process:
            if request.side == _SERVER and await _wait_listening(port, process):
                on_listening(port)
            output = (await last_output(process, 4 * MAX_OUTPUT)).decode("utf-8", "replace")
            code = await process.wait()
    except CommandError as error:
        raise BandwidthTestError(str(error)) from error
    if code < 0:
        raise BandwidthTestError(f"{name} was killed by signal {-code}")
    if code != 0:
        raise BandwidthTestError(f"{name} exited with code {code}: {_output_tail(output)}")
    return output


async def _wait_listening(port: int, process: asyncio.subprocess.Process) -> bool:
    """Wait until the test server listens on `port`. Return False if the server exits first.

    This function polls the port instead of waiting for a message, because the server buffers its output.
    """
    deadline = time.monotonic() + LISTEN_SECONDS
    while not await asyncio.to_thread(is_listening, port):
        if process.returncode is not None:
            return False
        if time.monotonic() > deadline:
            raise BandwidthTestError(f"the test server did not listen within {LISTEN_SECONDS:g} s")
        await asyncio.sleep(LISTEN_POLL)
    return True


def _output_tail(output: str) -> str:
    """Return the last three lines that contain letters, which skips separator lines and JSON braces."""
    lines = [" ".join(line.split()) for line in output.splitlines() if any(map(str.isalpha, line))]
    return " | ".join(lines[-3:])[-400:] or "no output"


def _free_port() -> int:
    with socket.socket() as sock:
        sock.bind(("", 0))
        return int(sock.getsockname()[1])


class PerftestOutputError(ValueError):
    """The perftest output has no valid result table."""


@dataclass(frozen=True, slots=True)
class Bandwidth:
    """Result for the largest message size, in 10^9 bits per second."""

    peak_gbps: float
    average_gbps: float


def parse_bandwidth(output: str) -> Bandwidth:
    """Parse the last row of perftest's table. Columns vary between versions, so they are found by name.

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
