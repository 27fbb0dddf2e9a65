"""One long dialog, stored and restored by one client as a connector does it."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.block_store import BlockStore

from akvcli.local import LocalCluster
from bench.dialog import Dialog
from bench.measure import shuffled
from bench.options import Options
from bench.results import Result
from bench.suites import restore_cost

_BLOCK_BYTES = 2 << 20
_WORKERS = (1, 4)


def run(options: Options, result: Result) -> None:
    """Throughput and CPU time of one dialog: over TCP by thread, and from a local drive by process."""
    _measure_threads(options, result)
    restore_cost.measure(options, result)


def _measure_threads(options: Options, result: Result) -> None:
    size = (64 if options.quick else 1024) << 20
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(capacity=2 * size, gateways=0))
        [card] = cluster.cards
        gateways = {
            f"thread_pool_size {count}": cluster.add_gateway(thread_pool_size=count) for count in _WORKERS
        }
        cluster.wait_active()
        result.conditions = {"bytes": size, "block_bytes": _BLOCK_BYTES}
        stores = {
            name: stack.enter_context(
                closing(BlockStore(ConnectorOptions(str(gateway.socket), io_timeout=60)))
            )
            for name, gateway in gateways.items()
        }
        memory = {name: store.client.allocate(size).view for name, store in stores.items()}
        for repeat in range(-1, options.repeats):  # Repeat -1 is a warm-up.
            for name in shuffled(stores, repeat):
                pids = {"gateway": gateways[name].dataplane.pid, "card": card.pid}
                _sample(stores[name], memory[name], pids, name, result if repeat >= 0 else Result(suite=""))


def _sample(store: BlockStore, memory: memoryview, pids: dict[str, int], name: str, result: Result) -> None:
    dialog = Dialog(store, memory, _BLOCK_BYTES)
    gigabytes = dialog.size / 1e9
    for operation, transfer in (("store", dialog.store), ("restore", dialog.restore)):
        before = {end: _thread_seconds(pid) for end, pid in pids.items()}
        result.add(operation, name, "GB/s", gigabytes / transfer())
        for end, pid in pids.items():
            used = [seconds - before[end].get(thread, 0) for thread, seconds in _thread_seconds(pid).items()]
            result.add(f"{operation}, {end}", name, "CPU s/GB", sum(used) / gigabytes)
            result.add(
                f"{operation}, {end}", name, "busiest thread, % of CPU time", 100 * max(used) / sum(used)
            )
    store.client.delete(dialog.keys)


def _thread_seconds(pid: int) -> dict[str, float]:
    """Return the CPU time of each of a process's threads."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return {task.name: int((task / "schedstat").read_text().split()[0]) / 1e9 for task in tasks}
