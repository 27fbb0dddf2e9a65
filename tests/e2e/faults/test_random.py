"""Random faults with a fixed seed. `make soak` runs more, with a new seed.

AKV_FAULTS and AKV_FAULT_SEED set the count and the seed. AKV_FAULT_FULL=1 adds Prometheus, ping exporters
and mutual TLS.
"""

from __future__ import annotations

import os

import pytest

from tests.support.netns_cluster.fixture import REQUIRES_NETNS, ClusterFixture
from tests.support.netns_cluster.random_run import RandomRun

FAULTS = int(os.environ.get("AKV_FAULTS", "20"))
# The first 20 faults of this seed include all three kinds of drive faults.
SEED = int(os.environ.get("AKV_FAULT_SEED", "2902"))

MONITORED = SECURE = os.environ.get("AKV_FAULT_FULL") == "1"

pytestmark = [*REQUIRES_NETNS, pytest.mark.timeout(600 + 60 * FAULTS)]


def test_no_fault_removes_a_healthy_card(cluster: ClusterFixture) -> None:
    with cluster.traffic() as traffic:
        print(f"seed {SEED}, {FAULTS} faults", flush=True)
        RandomRun(cluster, traffic, SEED).run(FAULTS)
