"""PUT and GET throughput from one client to one in-memory server over loopback TCP."""

from __future__ import annotations

import sys
import tempfile
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from pydantic import TypeAdapter

from bench.measure import format_size, shuffled
from bench.options import Options
from bench.peers.install import Installation, install, pinned_packages, run_command
from bench.peers.systems import AKV, TITLES, Launcher
from bench.results import Result, require
from controlplane.base.programs import python_module

_SIZES = (256 << 10, 2 << 20, 10 << 20)
_BATCHES = (1, 32)
_CAPACITY_IN_SAMPLES = 4
# Servers take page faults until their memory has filled once.
_WARM_UP_SAMPLES = 3 * _CAPACITY_IN_SAMPLES
_RATE, _CPU = "GB/s", "CPU s/GB, client and servers"
# Runs a command in a new network namespace. Reno is the only algorithm that every kernel allows there.
_WITH_RENO = (
    *("unshare", "--map-root-user", "--net", "sh", "-c"),
    'ip link set lo up && echo reno >/proc/sys/net/ipv4/tcp_congestion_control && exec "$@"',
    "sh",
)


def run(options: Options, result: Result) -> None:
    """Throughput in memory of akv, Mooncake Store and LMCache's Redis client (downloads them)."""
    names = _selected(options)
    install(options.peers_dir, names)
    # akv replaces BBR on its own connections, so BBR's pacing would slow down only the peers.
    launcher = _WITH_RENO if result.machine["tcp_congestion_control"].startswith("bbr") else ()
    command = python_module(__name__, TypeAdapter(Options).dump_json(options).decode())
    measured = Result.model_validate_json(run_command(*launcher, *command))
    result.machine = measured.machine
    result.conditions = measured.conditions
    result.samples = measured.samples


def _selected(options: Options) -> list[str]:
    return list(dict.fromkeys([AKV, *options.select_systems(TITLES)]))


def _measure(options: Options) -> Result:
    names = _selected(options)
    sizes = options.sizes or (_SIZES[:1] if options.quick else _SIZES)
    batches = options.batches or _BATCHES
    memory = max(sizes) * max(batches)
    sample_bytes = max((16 if options.quick else 256) << 20, memory)
    packages = pinned_packages(names)
    result = Result(suite="peers-memory", conditions={"bytes_per_sample": sample_bytes, "packages": packages})
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="akv-bench-")))
        peers = Installation(options.peers_dir.resolve())
        launcher = Launcher(stack, directory, peers, memory, _CAPACITY_IN_SAMPLES * sample_bytes)
        systems = {TITLES[name]: launcher.start(name) for name in names}
        for system, _ in product(systems.values(), range(_WARM_UP_SAMPLES)):
            system.call("run_case", max(sizes), max(batches), sample_bytes // memory, [])
        for repeat, size, batch in product(range(options.repeats), sizes, batches):
            calls = sample_bytes // (size * batch)
            gigabytes = calls * batch * size / 1e9
            order = shuffled(systems, repeat, size, batch)
            samples = {
                name: systems[name].call("run_case", size, batch, calls, systems[name].pids) for name in order
            }
            for name, operation in product(systems, ("PUT", "GET")):
                require(not samples[name]["wrong_blocks"], f"{name} returned wrong blocks")
                seconds, cpu = samples[name][operation]
                case = f"{operation} {format_size(size)} x{batch}"
                result.add(case, name, _RATE, gigabytes / seconds)
                result.add(case, name, _CPU, cpu / gigabytes)
    for peer in names[1:]:
        result.add_ratios(_RATE, AKV, TITLES[peer])
    return result


if __name__ == "__main__":
    print(_measure(TypeAdapter(Options).validate_json(sys.argv[1])).model_dump_json())
