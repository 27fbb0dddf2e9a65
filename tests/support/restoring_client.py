"""A client process that restores and stores blocks until SIGTERM, and checks every byte of its buffers.

Arguments: the gateway's socket, the tenant, a shared file of REGION_BYTES filled with the canary, and a seed.
It logs `progress` events with its totals, and fails at the first wrong byte.
"""

from __future__ import annotations

import json
import mmap
import random
import select
import signal
import sys
import time
from collections import Counter, deque
from dataclasses import dataclass

from akv_client import Client, GetResult, Request, Status, connect

from tests.support.tenant_values import TENANTS, Tenant, fill_with_canary, written_bytes

BUFFER_BYTES = 1536 << 10
REGION_BYTES = 48 * BUFFER_BYTES
# The largest value is stored in fragments.
SIZES = (256 << 10, (300 << 10) + 123, 512 << 10, (700 << 10) + 4000, BUFFER_BYTES - 999)
# A tenant's values together are larger than its half of the card.
KEYS = 90
RUNNING_GETS = 6
# A released buffer stays filled with the canary for this long before its reuse. That exceeds a drive's
# queueing delay, so a late write is detected.
REST_SECONDS = 1.0
STRANDED_SECONDS = 120.0


@dataclass
class Get:
    key: bytes
    buffer: memoryview
    request: Request[list[GetResult]]
    is_checked: bool = False


class Restorer:
    def __init__(self, client: Client, tenant: Tenant, region: memoryview, seed: int) -> None:
        self.totals: Counter[str] = Counter()
        self._client = client
        self._tenant = tenant
        self._random = random.Random(seed)
        # The free buffers with their release times, oldest first.
        self._free = deque(
            (0.0, region[at : at + BUFFER_BYTES]) for at in range(0, len(region), BUFFER_BYTES)
        )
        self._gets: list[Get] = []
        self._puts: list[Request[list[Status]]] = []

    def step(self, *, submit: bool) -> None:
        select.select([self._client], [], [], 0.02)
        self._client.poll()
        self._gets = [get for get in self._gets if not self._finish(get)]
        self._puts = [put for put in self._puts if not put.done]
        while submit and self._can_submit():
            self._submit()

    def drain(self) -> None:
        """Wait until every buffer is released, and check them once more."""
        deadline = time.monotonic() + STRANDED_SECONDS
        while self._gets:
            assert time.monotonic() < deadline, f"{len(self._gets)} buffers were never released"
            self.step(submit=False)
        for _, buffer in self._free:
            assert written_bytes(buffer) == 0, "write after a release"

    def _value(self, key: bytes) -> bytes:
        return self._tenant.value(key, SIZES[int(key) % len(SIZES)])

    def _can_submit(self) -> bool:
        running = sum(not get.is_checked for get in self._gets)
        has_rested = bool(self._free) and time.monotonic() > self._free[0][0] + REST_SECONDS
        return self._client.connected and running < RUNNING_GETS and has_rested

    def _submit(self) -> None:
        _, buffer = self._free.popleft()
        assert written_bytes(buffer) == 0, "write after a release"
        key = b"%d" % self._random.randrange(KEYS)
        # Some GETs time out while their drive reads are still in flight.
        timeout = self._random.choice([0.05, 10, 10, 10, 10, 10])
        self._gets.append(Get(key, buffer, self._client.submit_get([key], [buffer], timeout=timeout)))

    def _finish(self, get: Get) -> bool:
        """Check a GET that is done, and return True once its buffer is free."""
        is_released = get.request.released
        if not get.request.done or (get.is_checked and not is_released):
            return False
        content = bytes(get.buffer)
        if is_released:
            fill_with_canary(get.buffer)
            self._free.append((time.monotonic(), get.buffer))
        foreign = self._tenant.foreign_bytes(content)
        assert foreign == 0, f"{foreign} foreign bytes after {get.request.result()}"
        if not get.is_checked:
            get.is_checked = True
            self.totals["quarantined"] += not is_released
            self._check_result(get, content)
        return is_released

    def _check_result(self, get: Get, content: bytes) -> None:
        [result] = get.request.result()
        value = self._value(get.key)
        assert written_bytes(memoryview(content)[len(value) :]) == 0, "write beyond the value"
        if result.status == Status.OK:
            assert content[: result.length] == value, f"wrong block for {get.key!r}"
            self.totals["hits"] += 1
            return
        self.totals["misses"] += 1
        if len(self._puts) < RUNNING_GETS:
            self._puts.append(self._client.submit_put([get.key], [value]))


def main(socket: str, name: str, region_file: str, seed: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    tenant = TENANTS[name]
    with open(region_file, "r+b") as file:
        memory = mmap.mmap(file.fileno(), REGION_BYTES, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
    with connect(socket, namespace=name, secret=tenant.secret, arena_bytes=16 << 20) as client:
        restorer = Restorer(client, tenant, client.register(memory).view, int(seed))
        reported = restorer.totals.copy()
        while signal.SIGTERM not in signal.sigpending():
            restorer.step(submit=True)
            if restorer.totals != reported:
                reported = restorer.totals.copy()
                # One write keeps the line whole while the client's threads log to the same pipe.
                sys.stdout.write(json.dumps({"event": "progress", "totals": reported}) + "\n")
                sys.stdout.flush()
        restorer.drain()


if __name__ == "__main__":
    main(*sys.argv[1:])
