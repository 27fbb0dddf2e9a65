"""The two processes of a gateway pod recover from each other's failures."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from akv_client import Status

from akv.cli.local import LocalCluster
from tests.support.engine_log import LogMark

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(
        cards=2, hosts=1, settings={"cluster_poll_ms": 100, "lookup_timeout_ms": 4000}
    ) as cluster:
        wait_in_sync(cluster)
        yield cluster


def wait_metrics(cluster: LocalCluster, **values: int) -> None:
    expected = {(f"xkv_gateway_{name}", ""): value for name, value in values.items()}
    cluster.wait_until(lambda: expected.items() <= cluster.gateway.metrics().items(), str(values))


def wait_in_sync(cluster: LocalCluster) -> None:
    wait_metrics(cluster, plan_in_sync=1, storage_groups_active=len(cluster.cards))


def test_restarted_control_process_adopts_the_running_plan(cluster: LocalCluster) -> None:
    gateway, buffer = cluster.gateway, bytearray(5)
    plan = gateway.plan()
    with gateway.connect(timeout=60) as client:
        gateway.control.kill()
        assert client.put(["key"], [b"value"]) == [Status.OK]
        gateway.status_file.unlink()
        gateway.start()
        wait_in_sync(cluster)
        assert client.get(["key"], [buffer])[0].status == Status.OK
    assert buffer == b"value"
    assert gateway.plan() == plan, "no plan with a new sequence number was pushed"


@pytest.mark.parametrize("card_joins", [False, True])
def test_suspended_dataplane_gets_a_new_plan_only_if_it_changed(
    cluster: LocalCluster, card_joins: bool
) -> None:
    gateway = cluster.gateway
    plan = gateway.plan()
    log = LogMark(gateway.control)
    gateway.dataplane.suspend()
    if card_joins:
        cluster.add_card()
        log.wait_line("Cluster card joined")
    log.wait_line("Dataplane unreachable")
    wait_metrics(cluster, dataplane_up=0, plan_in_sync=0)
    assert ("xkv_gateway_storage_groups_active", "") not in gateway.metrics()
    log = LogMark(gateway.control)
    gateway.dataplane.resume()
    log.wait_line("Dataplane recovered")
    wait_in_sync(cluster)
    assert (gateway.plan() != plan) == card_joins
