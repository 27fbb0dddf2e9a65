"""CPU usage of an idle gateway."""

from __future__ import annotations

import time

from akvcli.local import LocalCluster
from bench.measure import cpu_seconds
from bench.options import Options
from bench.results import Result

# The control process polls the dataplane less often once nothing has changed for this long.
_SETTLE_SECONDS = 12.0


def run(options: Options, result: Result) -> None:
    """CPU usage with four cards and one connected client that sends nothing."""
    seconds = 0.2 if options.quick else 10.0
    result.conditions = {"seconds_per_sample": seconds}
    for case, settings in (("default", {}), ("busy_poll", {"busy_poll": True})):
        with (
            LocalCluster(cards=4, hosts=1, settings=settings) as cluster,
            cluster.gateway.connect() as client,
        ):
            client.put([b"wake up"], [b"the worker"])
            gateway = cluster.gateway
            pids = {
                "dataplane": gateway.dataplane.pid,
                "control": gateway.control.pid,
                "card": cluster.cards[0].pid,
            }
            time.sleep(0 if options.quick else _SETTLE_SECONDS)
            for _ in range(options.repeats):
                before = {name: cpu_seconds(pid) for name, pid in pids.items()}
                time.sleep(seconds)
                for name, pid in pids.items():
                    result.add(case, name, "% of a core", 100 * (cpu_seconds(pid) - before[name]) / seconds)
