"""The cost of TLS between a gateway and another host's card."""

from __future__ import annotations

import ctypes
import os
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import psutil

from bench.akv_server import AkvServer
from bench.links import CARD_ADDRESS, two_hosts
from bench.measure import format_size, shuffled
from bench.options import Options
from bench.results import Result
from bench.transfers import BATCH, time_transfers

_TLS = "TLS"
_PLAIN = "plain TCP"
_CPU = "CPU s/GB"
_OPENSSL_VERSION_STRING = 6


def run(options: Options, result: Result) -> None:
    """Throughput and CPU time of remote PUTs and GETs, with TLS and with plain TCP. Needs root."""
    sizes = options.sizes or (256 << 10, 10 << 20)
    sample_bytes = max(sizes) * BATCH * (1 if options.quick else 2)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="akv-")))
        gateway_host, card_host = stack.enter_context(two_hosts(directory))
        card_options = ("--capacity", 4 * sample_bytes, "--card-address", CARD_ADDRESS, "--allow-plain-tcp")
        owner = _start(stack, AkvServer(directory / "card", *card_options), card_host)
        servers = {
            _PLAIN: _start(stack, owner.remote(directory / "plain", "--allow-plain-tcp"), gateway_host),
            _TLS: _start(stack, owner.remote(directory / "tls"), gateway_host),
        }
        result.conditions = {"bytes_per_sample": sample_bytes, "openssl": _openssl_version(owner.card_pid)}
        clients = {name: stack.enter_context(server.connect()) for name, server in servers.items()}
        memory = {name: client.allocate(max(sizes) * BATCH).view for name, client in clients.items()}
        # Repeat -1 is a warm-up.
        for repeat, size in product(range(-1, options.repeats), sizes):
            for name in shuffled(clients, repeat, size):
                calls = sample_bytes // (size * BATCH)
                pids = [os.getpid(), servers[name].dataplane_pid, owner.card_pid]
                seconds = time_transfers(clients[name], pids, memory[name][: size * BATCH], size, calls)
                gigabytes = calls * size * BATCH / 1e9
                for operation, (wall, cpu) in seconds.items() if repeat >= 0 else ():
                    row = f"{operation} {format_size(size)}"
                    result.add(row, name, _CPU, cpu / gigabytes)
                    result.add(row, name, "GB/s", gigabytes / wall)
    result.add_ratios(_CPU, _TLS, _PLAIN)


def _start(stack: ExitStack, server: AkvServer, launcher: Sequence[str]) -> AkvServer:
    server.launcher = launcher
    stack.enter_context(server).wait_ready()
    return server


def _openssl_version(pid: int) -> str:
    """Return the version of the OpenSSL that a process has loaded, on which the cost of AES-GCM depends."""
    library = next(row.path for row in psutil.Process(pid).memory_maps() if "/libcrypto" in row.path)
    version = ctypes.CDLL(library).OpenSSL_version
    version.restype = ctypes.c_char_p
    return str(version(_OPENSSL_VERSION_STRING).decode())
