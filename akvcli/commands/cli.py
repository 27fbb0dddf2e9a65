"""Argument parsing and exit codes of the `akv` command."""

from __future__ import annotations

import argparse
import math
import re
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from akv_client import ClientError

from akvcli.commands import demo, replay, serve, size, verify
from akvcli.local import LocalClusterError
from akvcli.replay.replayer import MAX_BLOCK_BYTES, MIN_BLOCK_BYTES
from akvcli.replay.workload import DEFAULT_CONCURRENCY
from akvcli.server.errors import ServerError
from akvcli.sizing.drives import Drive
from akvcli.sizing.footprint import AUTO
from akvcli.sizing.layout import DTYPE_BYTES, Engine
from akvcli.sizing.report import Deployment
from akvcli.verify.measure import Options as VerifyOptions
from controlplane.base.addresses import canonical_address
from controlplane.base.config.errors import ConfigError
from controlplane.base.nvme import DEFAULT_DWPD, MAX_CARD_LIMIT, MAX_DWPD, MIN_DWPD
from controlplane.base.version import program_version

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
    except (LocalClusterError, ServerError, ConfigError, ClientError, OSError, ValueError) as error:
        print(f"akv: {error}", file=sys.stderr)
        sys.exit(_EXIT_ERROR)


def _interrupt_once(*_: object) -> None:
    """Raise KeyboardInterrupt and ignore further signals, so that they cannot cut the cleanup short."""
    for number in _STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
    raise KeyboardInterrupt


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("akv", description="Run, size and check a KV cache.")
    parser.add_argument("--version", action="version", version=program_version("akv"))
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    command = commands.add_parser("size", help="size the cache for a model", description=size.__doc__)
    command.set_defaults(run=size.run)
    _add_size_options(command)

    command = commands.add_parser("serve", help="run the cache on this server", description=serve.__doc__)
    command.set_defaults(run=serve.run)
    _add_serve_options(command)

    command = commands.add_parser(
        "verify",
        help="check akv on running vLLM servers",
        description=verify.__doc__,
        epilog="exit codes: 0 passed, 1 a check failed, 2 could not run, 3 inconclusive, 130 interrupted",
    )
    command.set_defaults(run=verify.run)
    _add_verify_options(command)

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
    _add_concurrency_option(command)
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


def _add_serve_options(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "drives",
        nargs="*",
        type=_drive,
        metavar="DRIVE",
        help="blank block device, file or directory (default: the drives of the last run, or a file in DIR)",
    )
    command.add_argument(
        "--capacity",
        type=_capacity,
        metavar="SIZE",
        help="size of each new card, such as 512M or 4T (default: all of a device, half of a directory's "
        "free space, and in DIR a quarter, up to 64G); smaller cards among the named drives grow to it",
    )
    command.add_argument(
        "--dir",
        type=Path,
        help="directory for sockets, state and the log (default: ~/.cache/akv/server, or for root /run/akv "
        "and /var/lib/akv)",
    )
    command.add_argument("--group", help="group that may use the cache (default: yours, also under sudo)")
    command.add_argument(
        "--dwpd",
        type=_dwpd,
        default=DEFAULT_DWPD,
        help="drive writes per day that the drives are rated for; more raise an alarm (default: %(default)g)",
    )

    service = command.add_argument_group("options that the installer uses")
    service.add_argument("--prepare", action="store_true", help="format and remember the drives, then exit")
    service.add_argument("--card-user", metavar="USER", help="run the cards as this user")
    service.add_argument(
        "--cluster-address",
        type=canonical_address,
        metavar="IP",
        help="run no gateway, and serve the cards to a cluster at this address, from port 4420 up",
    )
    service.add_argument("--secret-file", type=Path, metavar="FILE", help="the cards' DH-HMAC-CHAP secret")


def _add_size_options(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "model", nargs="?", metavar="MODEL", help="Hugging Face name, model folder or config.json"
    )
    command.add_argument(
        "--bytes-per-token",
        type=_integer(1, 1 << 30),
        metavar="N",
        help="size of the KV cache over all layers and GPUs, for any model; MODEL is then optional",
    )
    source = command.add_mutually_exclusive_group()
    source.add_argument("--trace", type=Path, metavar="FILE", help="Mooncake or agentic trace")
    source.add_argument(
        "--workload", choices=("agent", "chat"), default="agent", help="built-in trace (default: %(default)s)"
    )
    _add_concurrency_option(command)
    command.add_argument(
        "--request-rate",
        type=_rate,
        metavar="N",
        help="requests per second of all engines together (default: that of the workload)",
    )
    command.add_argument(
        "--prefill-rate",
        type=_rate,
        default=Deployment.prefill_rate,
        metavar="N",
        help="tokens per second that one engine prefills (default: %(default)s)",
    )
    command.add_argument(
        "--cards",
        type=_integer(1, MAX_CARD_LIMIT),
        default=Deployment.cards,
        metavar="N",
        help="least number of cards, each on its own drive (default: %(default)s)",
    )
    command.add_argument("--json", action="store_true", help="print JSON instead of text")
    command.add_argument("--svg", type=_output_file, metavar="FILE", help="also save the report as an image")

    drive = command.add_argument_group("one drive")
    drive.add_argument(
        "--dwpd",
        type=_rate,
        default=Drive.dwpd,
        metavar="N",
        help="rated drive writes per day (default: %(default)g)",
    )
    drive.add_argument(
        "--drive-size",
        type=_rate,
        default=Drive.size_bytes / 1e12,
        metavar="TB",
        help="capacity in terabytes (default: %(default)s)",
    )
    drive.add_argument(
        "--drive-bandwidth",
        type=_rate,
        default=Drive.bytes_per_s / 1e9,
        metavar="GB/s",
        help="sustained reads plus writes, or its link's speed if lower (default: %(default)s)",
    )

    engine = command.add_argument_group("vLLM's settings")
    engine.add_argument(
        "--kv-cache-dtype",
        choices=(AUTO, *DTYPE_BYTES),
        default=AUTO,
        help="(default: %(default)s, which follows the checkpoint as vLLM does)",
    )
    engine.add_argument(
        "--tensor-parallel-size",
        type=_integer(1, 1024),
        default=Engine.tensor_parallel_size,
        metavar="N",
        help="some models store a copy per GPU (default: %(default)s)",
    )
    engine.add_argument(
        "--block-size",
        type=_integer(1, 1 << 16),
        default=Engine.block_size,
        metavar="TOKENS",
        help="raised as in vLLM if the model needs it (default: %(default)s)",
    )
    engine.add_argument(
        "--max-num-batched-tokens",
        type=_integer(1, 1 << 24),
        default=Engine.max_num_batched_tokens,
        metavar="TOKENS",
        help="matters only with recurrent layers (default: %(default)s)",
    )
    engine.add_argument(
        "--checkpoint-interval",
        type=_integer(0, 1 << 24),
        default=Engine.checkpoint_interval,
        metavar="TOKENS",
        help="the connector's option, or 0 for no periodic checkpoints (default: %(default)s)",
    )


def _add_verify_options(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "urls",
        nargs="+",
        metavar="URL",
        help="each replica's own address, such as http://localhost:8000; set $VLLM_API_KEY if it needs a key",
    )
    command.add_argument(
        "--stress",
        action="store_true",
        help="also overflow each device cache, which slows other requests and evicts their blocks",
    )
    command.add_argument(
        "--max-context",
        type=_integer(1, 1 << 30),
        metavar="TOKENS",
        help="longest context to test (default: that of the servers)",
    )
    command.add_argument(
        "--timeout",
        type=_integer(1, 86_400),
        default=VerifyOptions.timeout,
        metavar="SECONDS",
        help="limit for one request (default: %(default)s)",
    )
    command.add_argument("--json", action="store_true", help="print a report without secrets or addresses")


def _add_concurrency_option(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--concurrency",
        type=_integer(1, 10**6),
        default=DEFAULT_CONCURRENCY,
        metavar="N",
        help="agentic conversations that are open at a time (default: %(default)s)",
    )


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
        help="Mooncake or agentic trace (default: generated conversations)",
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


def _output_file(text: str) -> Path:
    """Refuse a path now that would fail only after the long work."""
    path = Path(text)
    if path.is_dir() or not path.parent.is_dir():
        raise argparse.ArgumentTypeError(f"expected a file in an existing folder, got {text!r}")
    return path


def _rate(text: str) -> float:
    rate = float(text) if re.fullmatch(r"\d*\.?\d+", text) else math.nan
    if not 0.001 <= rate <= 10**9:
        raise argparse.ArgumentTypeError(f"expected a positive number such as 0.5 or 8000, got {text!r}")
    return rate


def _dwpd(text: str) -> float:
    rating = float(text) if re.fullmatch(r"\d*\.?\d+", text) else 0
    if not MIN_DWPD <= rating <= MAX_DWPD:
        raise argparse.ArgumentTypeError(f"expected a number from {MIN_DWPD} to {MAX_DWPD}, got {text!r}")
    return rating


def _drive(text: str) -> Path:
    """Refuse the two spellings whose meaning `Path` would change."""
    if not text:
        raise argparse.ArgumentTypeError("the name is empty; name a device, a file or a directory")
    if text.endswith("/") and not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"the directory {text} does not exist; create or mount it")
    return Path(text)


def _capacity(text: str) -> int:
    match = re.fullmatch(r"(\d+)(?:([KMGT])(?:I?B)?)?", text.upper())
    size = int(match[1]) << 10 * " KMGT".index(match[2] or " ") if match else 0
    if size < 16 << 20:
        raise argparse.ArgumentTypeError(
            f"expected a whole-number size of at least 16M, such as 512M or 4G, got {text!r}"
        )
    return size
