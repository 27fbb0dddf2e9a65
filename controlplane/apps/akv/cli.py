"""Argument parsing and exit codes of the `akv` command."""

from __future__ import annotations

import argparse
import re
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from akv_client import ClientError

from controlplane.apps.akv import demo, replay, up
from controlplane.base.nvme import MAX_CARD_LIMIT
from controlplane.base.version import program_version
from controlplane.local import LocalClusterError
from controlplane.replay.replayer import MAX_BLOCK_BYTES, MIN_BLOCK_BYTES

_EXIT_ERROR, _EXIT_INTERRUPTED = 2, 130
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def main(arguments: Sequence[str] | None = None) -> None:
    options = _parser().parse_args(arguments)
    for number in _STOP_SIGNALS:
        signal.signal(number, _interrupt_once)
    try:
        sys.exit(options.run(options))
    except KeyboardInterrupt:
        print("akv: interrupted", file=sys.stderr)
        sys.exit(_EXIT_INTERRUPTED)
    except (LocalClusterError, ClientError, OSError, ValueError) as error:
        print(f"akv: {error}", file=sys.stderr)
        sys.exit(_EXIT_ERROR)


def _interrupt_once(*_: object) -> None:
    """Raise KeyboardInterrupt and ignore further signals, so that they cannot cut the cleanup short."""
    for number in _STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
    raise KeyboardInterrupt


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("akv", description="Run and exercise a card cluster on one machine.")
    parser.add_argument("--version", action="version", version=program_version("akv"))
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    command = commands.add_parser("up", help="run a local cluster until Ctrl-C", description=up.__doc__)
    command.set_defaults(run=up.run)
    _add_backend_option(command)
    command.add_argument(
        "--cards",
        type=_integer(1, MAX_CARD_LIMIT),
        metavar="N",
        help="number of cards (default: as in the last run, or 4)",
    )
    command.add_argument(
        "--dir", type=Path, default="~/.cache/akv/cluster", help="data directory (default: %(default)s)"
    )
    command.add_argument(
        "--capacity",
        type=_capacity,
        metavar="SIZE",
        help="size of each card, such as 512M or 4G (default: as in the last run, or 1G)",
    )

    command = commands.add_parser(
        "demo",
        help="check the cache's behaviour under faults",
        description=demo.__doc__,
        epilog="exit codes: 0 all checks passed, 1 a check failed, 2 could not run, 130 interrupted",
    )
    command.set_defaults(run=demo.run)
    _add_backend_option(command)
    _add_trace_options(command, demo.MIN_REQUESTS)
    command.add_argument("--report", type=Path, metavar="FILE", help="write the results as JSON")
    command.add_argument("--keep", action="store_true", help="keep the directory with logs and data")

    command = commands.add_parser(
        "replay",
        help="replay a request trace through a gateway",
        description=replay.__doc__,
        epilog="exit codes: 0 success, 1 a block was wrong, 2 could not run, 3 reads or writes failed",
    )
    command.set_defaults(run=replay.run)
    _add_trace_options(command, 1)
    command.add_argument(
        "--socket", help="gateway socket (default: $AKV_GATEWAY_SOCKET, or /run/akv/gateway.sock)"
    )
    command.add_argument("--host", help="connect to this IP address over TCP instead")
    command.add_argument(
        "--port", type=_integer(1, 65535), default=5557, help="TCP port (default: %(default)s)"
    )
    command.add_argument("--namespace", default="replay", help="key namespace (default: %(default)s)")
    command.add_argument(
        "--secret-file", type=Path, metavar="FILE", help="the namespace's secret, in hexadecimal"
    )
    command.add_argument("--loop", action="store_true", help="repeat the trace until interrupted")
    command.add_argument(
        "--allow-evictions", action="store_true", help="tolerate blocks that vanish between lookup and read"
    )
    return parser


def _add_backend_option(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--backend",
        choices=("kv-nvme", "kv-spdk"),
        default="kv-nvme",
        help="the gateway's storage_backend (default: %(default)s)",
    )


def _add_trace_options(command: argparse.ArgumentParser, min_requests: int) -> None:
    command.add_argument(
        "--trace",
        type=Path,
        metavar="FILE",
        help="JSON Lines trace (default: Mooncake's conversation trace if present, or a synthetic one)",
    )
    command.add_argument(
        "--requests",
        type=_integer(min_requests, 10**6),
        default=1000,
        metavar="N",
        help="number of requests (default: %(default)s)",
    )
    command.add_argument(
        "--block-bytes",
        type=_integer(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES),
        default=16384,
        metavar="N",
        help="block size (default: %(default)s)",
    )


def _integer(low: int, high: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not text.isdecimal() or not low <= int(text) <= high:
            raise argparse.ArgumentTypeError(f"expected an integer from {low} to {high}, got {text!r}")
        return int(text)

    return parse


def _capacity(text: str) -> int:
    match = re.fullmatch(r"(\d+)(?:([KMGT])(?:I?B)?)?", text.upper())
    size = int(match[1]) << 10 * " KMGT".index(match[2] or " ") if match else 0
    if size < 16 << 20:
        raise argparse.ArgumentTypeError(
            f"expected a whole-number size of at least 16M, such as 512M or 4G, got {text!r}"
        )
    return size
