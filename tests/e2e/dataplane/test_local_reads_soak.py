"""Two tenants read and write a full card locally, while drives hang and every process is killed.

AKV_LOCAL_FAULTS and AKV_FAULT_SEED set the count and the seed. `make soak` runs more, with a new seed.
"""

from __future__ import annotations

import os
import random
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.blocks import MIB
from tests.support.dataplane import Dataplane, TestCard
from tests.support.local_reads import (
    EACH_IO_ENGINE,
    Rig,
    kill_without_waiting,
    needs_throttles,
    wait_local_reads,
    write_secrets,
)
from tests.support.procs import Program, python_module, wait_until
from tests.support.restoring_client import REGION_BYTES
from tests.support.softcard import Card
from tests.support.tenant_values import CANARY, TENANTS, Tenant

FAULTS = int(os.environ.get("AKV_LOCAL_FAULTS", "30"))
SEED = int(os.environ.get("AKV_FAULT_SEED", "1"))

pytestmark = [*needs_throttles(), EACH_IO_ENGINE, pytest.mark.timeout(600 + 20 * FAULTS)]

DRIVES = 3
CARD_BYTES = DRIVES * 24 * MIB
# For each gateway and drive. It is below the clients' demand, so that reads queue.
READ_RATE = 4 * MIB


class Reader:
    """A client process. The test shares its buffers, and can therefore check them after its death."""

    def __init__(self, gateway: Dataplane, tenant: Tenant, seed: int) -> None:
        self.gateway = gateway
        self.tenant = tenant
        self._region = tempfile.NamedTemporaryFile(dir="/dev/shm")  # noqa: SIM115 - closed by `close`
        self._region.write(CANARY * REGION_BYTES)
        self._region.flush()
        arguments = (gateway.client_socket, tenant.name, self._region.name, seed)
        self.program = Program(python_module("tests.support.restoring_client", *arguments), name=tenant.name)

    def totals(self) -> Counter[str]:
        events = self.program.events("progress")
        return Counter(events[-1]["totals"] if events else {})

    def check(self) -> None:
        assert self.program.running, f"{self.tenant.name} failed (seed {SEED}):\n{self.program.tail(12)}"

    def check_buffers(self) -> None:
        foreign = self.tenant.foreign_bytes(Path(self._region.name).read_bytes())
        assert foreign == 0, f"{self.tenant.name} has {foreign} foreign bytes (seed {SEED})"

    def close(self) -> None:
        self.program.kill()
        self._region.close()


class Soak:
    def __init__(self, rig: Rig, stack: ExitStack) -> None:
        self.totals: Counter[str] = Counter()
        self._rig = rig
        self._random = random.Random(SEED)
        self._drives = rig.loop_devices(DRIVES)
        # The card writes at full speed, so it can overtake a gateway's read.
        self._throttles = [rig.throttle(self._drives) for _ in range(2)]
        self._card_throttle = rig.throttle(self._drives[:1])
        self._card = self._start_card(None)
        secrets = write_secrets(rig.directory)
        self._gateways = [
            rig.gateway(
                self._card, launcher=throttle.launcher, namespace_secrets=secrets, thread_pool_size=size
            )
            for size, throttle in enumerate(self._throttles, 1)
        ]
        for throttle in self._throttles:
            throttle.limit(bytes_per_s=READ_RATE)
        self._readers: list[Reader] = []
        self._killed_readers: list[Reader] = []
        stack.callback(self._close_readers)
        for gateway in self._gateways:
            for tenant in TENANTS.values():
                self._start_reader(gateway, tenant)

    def run(self) -> None:
        kinds = [self._kill_gateway] * 3 + [self._kill_card] * 2 + [self._kill_reader] * 2
        kinds += [self._stop_gateway, self._stop_card, self._kill_gateway_and_card_during_a_hang]
        kinds += [self._kill_all_while_a_write_hangs] * 2
        faults = [kinds[number % len(kinds)] for number in range(FAULTS)]
        self._random.shuffle(faults)
        self._wait_evictions(1)
        for number, fault in enumerate(faults, 1):
            self._wait_hits(self._readers)
            self._check_killed_readers()
            fault(self._random.randrange(len(self._gateways)))
            print(f"fault {number}/{FAULTS} {fault.__name__}: {dict(self.totals)}", flush=True)
        self._finish()

    def _kill_gateway(self, index: int) -> None:
        self._count_kill()
        kill_without_waiting(self._gateways[index].running)
        self._restart_gateway(index)

    def _kill_card(self, _: int) -> None:
        self._count_card()
        self._count_kill()
        self._card.kill()
        self._card = self._start_card(self._card)

    def _kill_reader(self, _: int) -> None:
        reader = self._readers.pop(self._random.randrange(len(self._readers)))
        self._killed_readers.append(reader)
        reader.check()
        self._count_kill()
        reader.program.kill()
        self.totals += reader.totals()
        self._start_reader(reader.gateway, reader.tenant)

    def _stop_gateway(self, index: int) -> None:
        with self._gateways[index].suspended():
            self._wait_evictions(20)
            self._check_buffers(index)

    def _stop_card(self, _: int) -> None:
        misses = self._sum("misses")
        self._card.suspend()
        wait_until(lambda: self._sum("misses") > misses, "a GET expires")
        self._card.resume()

    def _kill_gateway_and_card_during_a_hang(self, index: int) -> None:
        """The reads of a dead gateway end only after a new card has replaced much of its contents."""
        self._throttles[index].limit(bytes_per_s=1)
        self._wait_evictions(2)
        self._count_kill()
        kill_without_waiting(self._gateways[index].running)
        self._kill_card(index)
        self._wait_evictions(60)
        self._throttles[index].limit(bytes_per_s=READ_RATE)
        self._restart_gateway(index)

    def _kill_all_while_a_write_hangs(self, index: int) -> None:
        """One drive hangs for the card, and its writes end only after all processes have died."""
        self._card_throttle.limit(bytes_per_s=1)
        wait_until(lambda: self._card.stats()["receive_bytes"] > 0, "a write waits for the drive")
        self._kill_reader(index)
        self._kill_gateway(index)
        self._count_card()
        kill_without_waiting(self._card)
        self._card_throttle.limit()
        self._card.kill()
        self._card = self._start_card(self._card)

    def _finish(self) -> None:
        self._wait_hits(self._readers)
        self._check_killed_readers()
        for reader in self._readers:
            assert reader.program.stop() == 0, reader.program.tail(12)
            self.totals += reader.totals()
        for gateway in self._gateways:
            wait_local_reads(gateway, self._card, "on")
        wait_until(lambda: self._card.stats()["pinned_segments"] == 0, "no segment is pinned")
        for reader in self._readers:
            reader.check_buffers()
        self._count_card()

    def _start_card(self, replaces: Card | None) -> Card:
        return self._rig.card(
            self._drives, "--max-value=1M", replaces=replaces, launcher=self._card_throttle.launcher
        )

    def _start_reader(self, gateway: Dataplane, tenant: Tenant) -> None:
        self._readers.append(Reader(gateway, tenant, self._random.getrandbits(32)))

    def _restart_gateway(self, index: int) -> None:
        gateway = self._gateways[index]
        dead = gateway.running
        gateway.start()
        gateway.apply([TestCard.of(self._card)])
        dead.kill()

    def _count_kill(self) -> None:
        self.totals["kills"] += 1
        self.totals["kills_during_reads"] += self._card.stats()["pinned_segments"] > 0

    def _count_card(self) -> None:
        stats = self._card.stats()
        names = ("retrieves_lent", "stores_local", "bytes_stored", "corrupt")
        self.totals += Counter({name: stats[name] for name in names})

    def _sum(self, name: str) -> int:
        return sum(reader.totals()[name] for reader in self._readers)

    def _check_readers(self) -> None:
        for reader in self._readers:
            reader.check()

    def _check_buffers(self, index: int) -> None:
        for reader in self._readers:
            if reader.gateway is self._gateways[index]:
                reader.check_buffers()

    def _check_killed_readers(self) -> None:
        while self._killed_readers:
            self._killed_readers[-1].check_buffers()
            self._killed_readers.pop().close()

    def _wait_hits(self, readers: list[Reader]) -> None:
        goals = [(reader, reader.totals()["hits"] + self._random.randint(1, 8)) for reader in readers]

        def reached() -> bool:
            self._check_readers()
            return all(reader.totals()["hits"] >= goal for reader, goal in goals)

        wait_until(reached, "every client hits")

    def _wait_evictions(self, count: int) -> None:
        goal = self._card.stats()["evictions"] + count

        def reached() -> bool:
            self._check_readers()
            return bool(self._card.stats()["evictions"] >= goal)

        wait_until(reached, f"{count} evictions", every=0.1)

    def _close_readers(self) -> None:
        for reader in self._readers + self._killed_readers:
            reader.close()


def test_no_wrong_foreign_or_late_byte(rig: Rig) -> None:
    """Threat model: a tenant cannot receive another tenant's data from a local read, even if the card
    restarts.
    """
    with ExitStack() as stack:
        soak = Soak(rig, stack)
        soak.run()
    totals = soak.totals
    print(f"seed {SEED}: {dict(totals)}")
    assert totals["corrupt"] == 0
    assert totals["bytes_stored"] > 3 * CARD_BYTES
    assert totals["retrieves_lent"] > totals["hits"] / 2
    assert totals["stores_local"] * MIB > totals["bytes_stored"] / 2
    assert totals["kills_during_reads"] > totals["kills"] / 2
    assert totals["quarantined"] > totals["kills"]
