"""Applies one fault to new deployments of several systems at once, and saves the measurements as JSON.

Usage: `python -m bench.failures.trial OUTPUT DIRECTORY PEERS_DIR FAULT SECONDS SYSTEM...`. It mounts file
systems and leaves them mounted, so it must run under `unshare` with `ISOLATE`.
"""

from __future__ import annotations

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from akvcli.local import LocalClusterError
from bench.failures.faults import FAULTS, Measurements, store_working_set
from bench.failures.systems import SYSTEMS
from bench.peers.install import Installation, run_command
from bench.results import BenchmarkError
from controlplane.base.programs import ProgramNotFoundError

# Options of unshare(1). All mounts and processes are removed when unshare exits, and no server is reachable
# from outside.
ISOLATE = ("--map-root-user", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")
_BARRIER_TIMEOUT = 600.0


def main() -> None:
    output, directory, peers, fault, seconds, *names = sys.argv[1:]
    run_command("ip", "link", "set", "lo", "up")
    run_command("mount", "-t", "tmpfs", "tmpfs", directory)
    # The systems share the machine, so none may start or stop while another is measured.
    barrier = threading.Barrier(len(names), timeout=_BARRIER_TIMEOUT)

    def measure(name: str) -> Measurements:
        home = Path(directory, name)
        home.mkdir()
        with ExitStack() as stack:
            try:
                system = SYSTEMS[name](stack, home, Installation(Path(peers)))
                system.start()
                barrier.wait()
                store_working_set(system)
                barrier.wait()
                measurements = FAULTS[fault](system, float(seconds))
                barrier.wait()
            except threading.BrokenBarrierError:
                return {}
            except (BenchmarkError, LocalClusterError, ProgramNotFoundError, OSError) as error:
                barrier.abort()
                sys.exit(f"{name}: {error}")
        return measurements

    with ThreadPoolExecutor(len(names)) as pool:
        Path(output).write_text(json.dumps(dict(zip(names, pool.map(measure, names), strict=True))))


if __name__ == "__main__":
    main()
