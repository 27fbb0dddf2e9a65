"""`akv replay`: replays a trace through a running gateway."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import Annotated

import akv_client
import typer
from akv_client.connector_options import read_secret_file

from akv.cli.commands.errors import exit_on_error
from akv.cli.commands.options import (
    JsonFlag,
    file_option,
    gateway_directory_option,
    gateway_socket_option,
    integer_option,
)
from akv.cli.commands.progress import with_progress
from akv.cli.commands.trace_options import (
    DEFAULT_BLOCK_BYTES,
    DEFAULT_REQUESTS,
    MAX_REQUESTS,
    BlockBytes,
    Concurrency,
    Trace,
)
from akv.cli.launch.gateway_socket import find_gateway
from akv.cli.replay.replayer import Replayer, ReplayStats, unlimited_cache_hits
from akv.cli.replay.synthetic import load_workload
from akv.cli.replay.trace import block_key
from akv.cli.replay.workload import DEFAULT_CONCURRENCY

_EXIT_WRONG_BLOCK, _EXIT_DEGRADED = 1, 3
_CALL_TIMEOUT = 30.0
_SUMMARY = """\
Requests   {requests:,}, with {blocks:,} blocks
Hit ratio  {hit_ratio:.1%}
Expected   {expected_hit_ratio:.1%} in one pass through an empty, unlimited cache
Read       {hit_blocks:,} blocks at {get_mb_per_s:,} MB/s
Stored     {stored_blocks:,} of {put_blocks:,} blocks at {put_mb_per_s:,} MB/s
Errors     {wrong_blocks:,} wrong blocks, {unread_blocks:,} unread blocks, {client_errors:,} failed calls"""


@exit_on_error(akv_client.ClientError)
def replay(  # noqa: PLR0913
    *,
    trace: Trace = None,
    requests: Annotated[int, integer_option(1, MAX_REQUESTS, "Number of requests.")] = DEFAULT_REQUESTS,
    block_bytes: BlockBytes = DEFAULT_BLOCK_BYTES,
    concurrency: Concurrency = DEFAULT_CONCURRENCY,
    directory: Annotated[Path | None, gateway_directory_option()] = None,
    socket: Annotated[Path | None, gateway_socket_option()] = None,
    host: Annotated[
        str | None, typer.Option(metavar="IP", help="Connect to this address over TCP instead.")
    ] = None,
    port: Annotated[int, integer_option(1, 65535, "TCP port.")] = 5557,
    namespace: Annotated[str, typer.Option(metavar="NAME", help="Key namespace.")] = "replay",
    secret_file: Annotated[Path | None, file_option("The namespace's secret, in hexadecimal.")] = None,
    loop: Annotated[bool, typer.Option("--loop", help="Repeat the trace until interrupted.")] = False,
    allow_evictions: Annotated[
        bool, typer.Option("--allow-evictions", help="Tolerate blocks that vanish between lookup and read.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Replay a request trace through a running gateway, verify every block, and print the totals.

    Exit codes: 0 success, 1 a block was wrong, 2 could not run, 3 reads or writes failed.
    """
    workload = load_workload(trace, requests, concurrency).requests
    secret = read_secret_file(secret_file) if secret_file else None
    with akv_client.connect(
        socket if host else find_gateway(socket, directory),
        namespace=namespace,
        host=host,
        port=port,
        secret=secret,
        timeout=_CALL_TIMEOUT,
        strict=True,
    ) as client:
        replayer = Replayer(client, block_bytes)
        try:
            with suppress(KeyboardInterrupt):
                for request in cycle(workload) if loop else with_progress(workload, "Replaying"):
                    replayer.serve([block_key(block_id) for block_id in request.block_ids])
        except akv_client.ClientError as error:
            print(f"akv: {error}", file=sys.stderr)
            replayer.totals.client_errors += 1
    hits = sum(unlimited_cache_hits(request.block_ids for request in workload))
    expected = hits / sum(len(ids) for request in workload for ids in request.ranges)
    summary = replayer.totals.summary(block_bytes) | {"expected_hit_ratio": expected}
    print(json.dumps(summary, indent=2) if as_json else _SUMMARY.format_map(summary))
    sys.exit(_exit_code(replayer.totals, allow_evictions=allow_evictions))


def _exit_code(totals: ReplayStats, *, allow_evictions: bool) -> int:
    if totals.wrong_blocks:
        problem = f"{totals.wrong_blocks} blocks had the wrong content"
    elif totals.client_errors:
        problem = "a call failed because the gateway was unavailable or too slow"
    elif totals.unread_blocks and not allow_evictions:
        problem = (
            f"{totals.unread_blocks} blocks were found but not read; on full cards, pass --allow-evictions"
        )
    elif totals.put_blocks and not totals.stored_blocks:
        problem = "no block was stored; check the gateway's status file for active cards"
    else:
        return 0
    print(f"akv: {problem}", file=sys.stderr)
    return _EXIT_WRONG_BLOCK if totals.wrong_blocks else _EXIT_DEGRADED
