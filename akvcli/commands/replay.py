"""Replay a request trace through a running gateway, verify every block, and print the totals as JSON."""

from __future__ import annotations

import argparse
import json
import sys
from contextlib import suppress
from itertools import cycle
from pathlib import Path

import akv_client

from akvcli.commands.progress import with_progress
from akvcli.replay.replayer import Replayer, ReplayStats, unlimited_cache_hits
from akvcli.replay.synthetic import load_workload
from akvcli.replay.trace import block_key

_EXIT_WRONG_BLOCK, _EXIT_DEGRADED = 1, 3
_CALL_TIMEOUT = 30.0


def run(options: argparse.Namespace) -> int:
    requests = load_workload(options.trace, options.requests, options.concurrency).requests
    with akv_client.connect(
        options.socket,
        namespace=options.namespace,
        host=options.host,
        port=options.port,
        secret=_read_secret(options.secret_file) if options.secret_file else None,
        timeout=_CALL_TIMEOUT,
        strict=True,
    ) as client:
        replayer = Replayer(client, options.block_bytes)
        try:
            with suppress(KeyboardInterrupt):
                for request in cycle(requests) if options.loop else with_progress(requests, "Replaying"):
                    replayer.serve([block_key(block_id) for block_id in request.block_ids])
        except akv_client.ClientError as error:
            print(f"akv: {error}", file=sys.stderr)
            replayer.totals.client_errors += 1
    hits = sum(unlimited_cache_hits(request.block_ids for request in requests))
    expected = hits / sum(len(ids) for request in requests for ids in request.ranges)
    print(
        json.dumps(replayer.totals.summary(options.block_bytes) | {"expected_hit_ratio": expected}, indent=2)
    )
    return _exit_code(replayer.totals, allow_evictions=options.allow_evictions)


def _read_secret(path: Path) -> bytes:
    try:
        return bytes.fromhex(path.read_text(encoding="ascii"))
    except ValueError:
        raise ValueError(f"{path} must contain the namespace's secret as 64 hexadecimal digits") from None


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
