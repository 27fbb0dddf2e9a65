"""Write the seed corpora of the fuzz targets to tests/fuzz/corpus/<target>/.

Usage: make_fuzz_corpus.py [DIRECTORY]

Seeds come from tests/vectors and from short scripts. Each tests/fuzz/*_fuzz.cpp defines its input format.
"""

from __future__ import annotations

import json
import random
import struct
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
VECTORS = ROOT / "tests/vectors"

# Option and Action in gateway_fuzz.cpp.
SECRETS, TCP, FRAGMENTS, HOLD, SHALLOW_QUEUES, HELLO, REGIONS, FOUR_CARDS = (1 << bit for bit in range(8))
RAW_BYTES, REQUEST, REGISTER_REGION, RESIZE_FILE, CHANGE_PLAN, COMPLETE, FAIL, TIME_OUT, RELEASE = range(9)
# Wire opcodes.
CANCEL, PUT, GET, EXISTS, DELETE = 2, 4, 5, 6, 7
# Request variants, which select the location of the buffers.
ARENA, REGION, INLINE = 0, 1, 128


def _u16(value: int) -> bytes:
    return struct.pack("<H", value)


def envelope() -> Iterator[bytes]:
    """Every envelope in the vectors, with and without recomputing its CRC."""
    for value in json.loads((VECTORS / "envelope.json").read_text())["values"]:
        for fragment in value["fragments"]:
            raw = bytes.fromhex(fragment["envelope"])
            size = struct.pack("<I", len(raw) + fragment["end"] - fragment["start"])
            yield b"\0" + raw + size
            yield b"\1" + raw + size + b"\0"


def _request(opcode: int, request_id: int, variant: int = INLINE, first: int = 0, count: int = 1) -> bytes:
    return bytes([REQUEST, opcode, request_id, first, count - 1, variant]) + _u16(4999)


def _on_every_card(*actions: int) -> bytes:
    return b"".join(bytes([action, card]) for action in actions for card in range(4))


def gateway() -> Iterator[bytes]:
    """The conversations in the vectors, and scripts for regions, cancellation and prefix copies."""
    for conversation in json.loads((VECTORS / "protocol.json").read_text())["conversations"]:
        frames = [bytes.fromhex(step["send"]) for step in conversation["steps"]]
        script = b"".join(bytes([RAW_BYTES]) + _u16(len(frame)) + frame for frame in frames)
        for options in (0, SECRETS, TCP, FOUR_CARDS, HOLD):
            yield bytes([options]) + script

    complete = _on_every_card(COMPLETE, COMPLETE, COMPLETE)
    register = bytes([RESIZE_FILE, 3, REGISTER_REGION, 0]) + _u16(12288)
    round_trip = [_request(PUT, 1, REGION), _request(GET, 2, REGION)]
    truncation = [register, *round_trip, bytes([RESIZE_FILE, 0]), *round_trip]
    cancellation = [
        register,
        _request(PUT, 1, ARENA),
        _request(GET, 2, REGION) + _request(GET, 3, ARENA) + _request(CANCEL, 2),
        _request(GET, 4, REGION) + _on_every_card(TIME_OUT, RELEASE),
    ]
    # Storing the blocks in reverse order scatters them over the cards. Extending the chain then triggers a
    # prefix copy.
    prefix_copy = [
        *(_request(PUT, key, first=key) for key in (3, 2, 1, 0, 4)),
        _request(EXISTS, 5, INLINE | 1, count=8) + _request(GET, 6, count=8),
        _request(DELETE, 7) + bytes([CHANGE_PLAN, 1]) + _request(GET, 8, count=8) + _on_every_card(FAIL),
    ]
    for steps in (truncation, cancellation, prefix_copy):
        for cards in (0, FOUR_CARDS):
            for options in (0, HOLD, FRAGMENTS, HOLD | FRAGMENTS | SHALLOW_QUEUES):
                yield bytes([HELLO | REGIONS | cards | options]) + complete.join(steps)


def nvme() -> Iterator[bytes]:
    """One PDU of each type for each role, and KV commands."""
    sizes = {0: 128, 1: 128, 2: 24, 3: 24, 4: 72, 5: 24, 6: 24, 7: 24, 9: 24}
    for kind, size in sizes.items():
        common = struct.pack("<BBBBI", kind, 0, size, 0, size)
        for options in range(8):
            yield bytes([0, options]) + common + bytes(size - 8)
        data = struct.pack("<BBBBI", kind, 4, size, size, size + 16)
        yield bytes([0, kind & 1]) + data + struct.pack("<HHII", 1, 1, 0, 16) + bytes(size)
    for opcode in (0x01, 0x02, 0x06, 0x10, 0x14, 0x7F):
        yield (
            bytes([1, opcode, 0x40])
            + bytes(8)
            + b"k" * 8
            + bytes(24)
            + struct.pack("<II", 4096, 16)
            + b"k" * 16
        )


def bring_up() -> Iterator[bytes]:
    """A controller that accepts every command, and controllers that return random Identify data."""
    success = struct.pack("<II", 1, 0)
    rng = random.Random(20260714)
    yield bytes([0]) + (b"\0" + success) * 12
    for options in (4, 8, 16, 24):
        yield bytes([1]) + b"".join(bytes([options]) + success + rng.randbytes(12) for _ in range(12))


def initiator() -> Iterator[bytes]:
    """Commands in each direction, followed by their data, R2T and response PDUs."""
    rng = random.Random(20260715)
    submit = [bytes([7 + 8 * direction]) for direction in (0, 1, 2)]
    data = b"\1" + b"\x04" + _u16(1) + _u16(63) + rng.randbytes(256)
    r2t = b"\3" + b"\1" + _u16(0) + _u16(8192)
    done = b"\4" + b"\0"
    for options in (0, 4, 5, 6, 7, 8, 16, 32):
        for command in submit:
            yield bytes([options]) + command + data + done
            yield bytes([options]) + command + r2t + r2t + done
        yield bytes([options]) + b"".join(submit) + rng.randbytes(300)


def softcard() -> Iterator[bytes]:
    """Store and Retrieve on an established connection, and each step of connection setup."""
    rng = random.Random(20260716)
    store, retrieve = bytes([24, 0]) + _u16(3000), bytes([24, 1]) + _u16(4096)
    store_with_r2t = bytes([24, 0x40]) + _u16(9000) + bytes([22]) + b"\4\0\0" + _u16(0) + _u16(9000)
    for options in (0, 1, 0x10, 0x20, 0x30, 0x40):
        yield bytes([options]) + store + retrieve + store_with_r2t
        yield bytes([options]) + rng.randbytes(300)
    for options in (2, 3):
        yield bytes([options]) + b"\1\0" + b"\2\0\0" + b"\3" + b"\x11\0" + b"\x12\1\1" + store
        yield bytes([options]) + b"\0" + _u16(128) + rng.randbytes(128)


def dhchap() -> Iterator[bytes]:
    """Unmodified handshakes in which each side does or does not have the secret, and an all-zero secret."""
    for knowledge in range(4):
        yield bytes([knowledge]) + bytes(32)
    yield b"DHHC-1:00:" + b"A" * 42 + b"CtVQoZ:"


def rdma() -> Iterator[bytes]:
    """A connection request, a keyed descriptor, and an SGL segment with two keyed descriptors."""
    keyed = struct.pack("<QHxIB", 4096, 64, 1, 0x40)
    yield struct.pack("<5H22x", 0, 1, 32, 31, 1)
    yield b"\1" + keyed
    yield b"\4" + struct.pack("<QI3xB", 0, 32, 0x31) + keyed * 2


def card_file() -> Iterator[bytes]:
    """Stores, overwrites and deletes across restarts, with and without file corruption."""
    rng = random.Random(20260717)
    for restarts in range(4):
        steps = b"".join(
            bytes([rng.choice((0x08, 0x10, 0x18, 0x00, 0x28)) | i % 8]) + rng.randbytes(2) for i in range(60)
        )
        corruption = b"\1" + struct.pack("<I", rng.randrange(100_000)) + _u16(3) + b"rot"
        for damage in (b"\0", corruption):
            yield bytes([restarts]) + (b"\x3c" + steps + damage) * (restarts + 1)
    batched = b"".join(
        b"\x40" + bytes([4]) + b"".join(bytes([rng.randrange(8)]) + rng.randbytes(2) for _ in range(5))
        for _ in range(12)
    )
    yield bytes([2]) + (b"\x0c" + batched + b"\0") * 3
    # Invalid fields with valid checksums: superblock, segment header, trailer, record, table entry.
    for kind in range(5):
        position = (1).to_bytes(2, "little") if kind == 3 else b"\1" if kind == 4 else b""
        field = {0: 12, 1: 8, 2: 4, 3: 16, 4: 20}[kind]
        patch = bytes([0, kind]) + position + bytes([field, 4]) + b"\xff\xff\xff\x7f"
        yield bytes([4 | 1]) + (b"\x3c" + steps + b"\1" + patch + b"\0") * 2


TARGETS = (envelope, gateway, nvme, rdma, dhchap, bring_up, initiator, softcard, card_file)


def main() -> None:
    target = Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT / "tests/fuzz/corpus"
    for seeds in TARGETS:
        folder = target / seeds.__name__
        folder.mkdir(parents=True, exist_ok=True)
        for index, data in enumerate(seeds()):
            (folder / f"seed-{index:02d}").write_bytes(data)


if __name__ == "__main__":
    main()
