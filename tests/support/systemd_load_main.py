"""An engine that stores and reads blocks for ever, and checks every byte. `systemd_load.Load` runs it.

The "kept" prompts are stored only on the first start, so a later hit shows that the cards kept their blocks.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import akv_client
from akv_client import Status

KEPT_PROMPTS = 48
BLOCKS = 4
BLOCK_BYTES = 8192
ROUND_SECONDS = 0.25


def keys_of(prompt: str) -> list[bytes]:
    return [f"{prompt} {block}".encode() for block in range(BLOCKS)]


def value_of(key: bytes) -> bytes:
    return hashlib.shake_128(key).digest(BLOCK_BYTES)


def store(client: akv_client.Client, prompt: str) -> None:
    client.put(keys_of(prompt), [value_of(key) for key in keys_of(prompt)])


def hits(client: akv_client.Client, prompt: str, state: Path) -> bool:
    keys = keys_of(prompt)
    buffers = [bytearray(BLOCK_BYTES) for _ in keys]
    found = client.match_prefix(keys)
    results = client.get(keys, buffers)
    for key, buffer, (status, length) in zip(keys, buffers, results, strict=True):
        if status == Status.OK and buffer[:length] != value_of(key):
            (state / "wrong").write_bytes(key)
    return found == BLOCKS and all(status == Status.OK for status, _ in results)


def main(state: Path) -> None:
    client = akv_client.connect(namespace="load", timeout=300)
    kept = [f"kept {number}" for number in range(KEPT_PROMPTS)]
    while not (state / "stored").exists():
        missing = [prompt for prompt in kept if not hits(client, prompt, state)]
        for prompt in missing:
            store(client, prompt)
        if not missing:
            (state / "stored").touch()
        time.sleep(ROUND_SECONDS)
    life = os.urandom(8).hex()
    perfect_rounds = 0
    for number in itertools.count():
        store(client, f"{life} {number}")
        missing = [prompt for prompt in [*kept, f"{life} {number}"] if not hits(client, prompt, state)]
        perfect_rounds += not missing
        report = {"life": life, "rounds": number + 1, "perfect_rounds": perfect_rounds, "missing": missing}
        (state / "report.new").write_text(json.dumps(report))
        (state / "report.new").replace(state / "report")
        time.sleep(ROUND_SECONDS)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
