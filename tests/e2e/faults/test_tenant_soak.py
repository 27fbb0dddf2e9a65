"""Two gateways and three namespaces on full cards, under random kills. `make soak` runs it for longer."""

from __future__ import annotations

import os
import random
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

import psutil
import pytest
from akv_client import Client, Status

from akv.cli.local.cluster import LocalCluster
from akv.cli.local.process import Process
from akv.cli.replay.replayer import block_value

KILLS = int(os.environ.get("AKV_TENANT_KILLS", "9"))
SEED = int(os.environ.get("AKV_FAULT_SEED", "1"))
BLOCK_BYTES = 32 << 10
TURNS_PER_KILL = 60
SECRET = bytes(range(32))
NAMESPACES: dict[str, dict[str, object]] = {
    "plain": {},
    "encrypted": {"encrypt": True},
    "limited": {"max_write_rate": 8 << 20, "max_write_burst": 8 << 20},
}


@dataclass
class Tenant:
    """Chats through either gateway. All tenants use the same keys, with values of their own."""

    name: str
    clients: list[Client]
    rng: random.Random = field(default_factory=lambda: random.Random(SEED))
    weights: int = 0
    turns: int = 0
    hits: int = 0

    def value(self, key: bytes) -> bytes:
        return block_value(f"{self.name} {self.weights}".encode() + key, BLOCK_BYTES)

    def chat(self) -> None:
        for _ in range(TURNS_PER_KILL):
            self.turns += 1
            client, dialog = self.rng.choice(self.clients), self.turns // 3 - self.rng.randrange(4)
            keys = [b"system", *(f"{dialog} {i}".encode() for i in range(self.rng.randint(4, 24)))]
            found = keys[: client.match_prefix(keys)]
            buffers = [bytearray(BLOCK_BYTES) for _ in found]
            for key, buffer, result in zip(found, buffers, client.get(found, buffers), strict=True):
                wrong = result.status == Status.OK and buffer != self.value(key)
                assert not wrong, f"{self.name} got a wrong block for {key!r} (seed {SEED})"
                self.hits += result.status == Status.OK
            client.put(keys[len(found) :], [self.value(key) for key in keys[len(found) :]], prefix=found)

    def update_weights(self) -> None:
        for client in self.clients:
            client.clear_namespace()
        self.weights += 1


def kill_and_restart(cluster: LocalCluster, victim: Process) -> None:
    victim.kill()
    victim.start()
    cluster.wait_active()


def heap_bytes(process: Process) -> int:
    memory = psutil.Process(process.pid).memory_info()
    return int(memory.rss - memory.shared)


@pytest.mark.timeout(600 + 20 * KILLS)
def test_no_wrong_block_and_flat_memory(tmp_path: Path) -> None:
    secrets = tmp_path / "secrets.yaml"
    secrets.touch(0o600)
    secrets.write_text("".join(f'{name}: "{SECRET.hex()}"\n' for name in NAMESPACES))
    settings = {
        "namespace_secrets": str(secrets),
        "namespaces": NAMESPACES,
        "thread_pool_size": 2,
    }
    rng, heaps = random.Random(SEED), defaultdict(list)
    with ExitStack() as stack:
        cluster = stack.enter_context(
            LocalCluster(cards=3, capacity=16 << 20, persistent=True, hosts=1, gateways=2, settings=settings)
        )
        tenants = [
            Tenant(
                name,
                [stack.enter_context(gateway.connect(name, secret=SECRET)) for gateway in cluster.gateways],
            )
            for name in NAMESPACES
        ]
        pool = stack.enter_context(ThreadPoolExecutor(len(tenants)))
        # A restart would hide a leak, so one process of each kind lives through the whole run.
        survivors = [cluster.gateway.dataplane, cluster.gateway.control, cluster.cards[0]]
        victims = [cluster.gateways[1].dataplane, cluster.gateways[1].control, *cluster.cards[1:]]
        for kill in range(1, KILLS + 1):
            turn = tenants[0].turns + rng.randrange(1, TURNS_PER_KILL // 2)
            chats = [pool.submit(tenant.chat) for tenant in tenants]
            cluster.wait_until(lambda: tenants[0].turns >= turn or chats[0].done(), "the load")  # noqa: B023
            kill_and_restart(cluster, rng.choice(victims))
            for chat in chats:
                chat.result()
            if kill % 3 == 0:
                rng.choice(tenants).update_weights()
            for process in survivors:
                heaps[process.name].append(heap_bytes(process) / 2**20)
            latest = [round(samples[-1], 1) for samples in heaps.values()]
            print(f"kill {kill}/{KILLS}: hits {[tenant.hits for tenant in tenants]}, heap MiB {latest}")
        assert cluster.cards[0].stats()["evictions"] > 0
    assert all(tenant.hits for tenant in tenants)
    for name, samples in heaps.items():
        middle, last = samples[KILLS // 3 : -(KILLS // 3)], samples[-(KILLS // 3) :]
        assert median(last) < median(middle) + 8, f"{name} grew: {samples}"
