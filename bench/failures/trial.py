"""Applies one fault to a new deployment of one system, and saves the measurements as JSON.

Usage: `python -m bench.failures.trial OUTPUT DIRECTORY PEERS_DIR FAULT SECONDS SYSTEM`. It mounts file
systems and leaves them mounted, so it must run under `unshare` with `ISOLATE`.
"""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack
from pathlib import Path

from akv.cli.local import LocalClusterError
from bench.failures.faults import FAULTS, store_working_set
from bench.failures.systems import SYSTEMS
from bench.results import BenchmarkError
from bench.rivals.install import Installation, run_command
from controlplane.base.programs import ProgramNotFoundError

# Options of unshare(1). All mounts and processes are removed when unshare exits, and no server is reachable
# from outside.
ISOLATE = ("--map-root-user", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")


def main() -> None:
    output, directory, peers, fault, seconds, name = sys.argv[1:]
    run_command("ip", "link", "set", "lo", "up")
    run_command("mount", "-t", "tmpfs", "-o", "mode=700", "tmpfs", directory)
    try:
        with ExitStack() as stack:
            system = SYSTEMS[name](stack, Path(directory), Installation(Path(peers)))
            system.start()
            store_working_set(system)
            measurements = FAULTS[fault](system, float(seconds))
    except (BenchmarkError, LocalClusterError, ProgramNotFoundError, OSError) as error:
        sys.exit(f"{name}: {error}")
    Path(output).write_text(json.dumps(measurements))


if __name__ == "__main__":
    main()
