"""`clustercli doctor` on a real cluster's gateway."""

import json

from akv.cli.local import LocalCluster
from tests.support.cli import cli
from tests.support.procs import wait_until


def test_doctor_shows_the_workers_of_a_gateway() -> None:
    with LocalCluster(cards=1, capacity=64 << 20, hosts=1, settings={"thread_pool_size": 3}) as cluster:

        def text() -> str:
            checks = json.loads(cli(cluster, "--output", "json", "doctor").stdout)["checks"]
            return "".join(check["text"] for check in checks if check["name"] == "gateway-speed")

        wait_until(lambda: "3 workers" in text(), "doctor shows the gateway", every=0.5)
