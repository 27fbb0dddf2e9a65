"""Different releases in a real cluster. `make test-upgrade` upgrades from a build of the last one."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from akv.cli.local.host import LocalHost
from tests.support.cli import cli, query
from tests.support.engine_log import LogMark
from tests.support.procs import wait_until
from tests.support.releases import THIS, Build, adjacent_builds, later_release


@pytest.fixture(scope="module")
def distant(tmp_path_factory: pytest.TempPathFactory) -> Build:
    """A build that claims to be two releases ahead."""
    return later_release(tmp_path_factory.mktemp("distant"), 2)


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(cards=3, capacity=16 << 20, persistent=True, hosts=3) as started:
        yield started


def refusals(cluster: LocalCluster) -> str:
    """Return the alarms about releases, one per line."""
    lines = cli(cluster, "--output", "json", "alarms").stdout.splitlines()
    return "\n".join(line for line in lines if "is akv" in line)


def wait_refusal(cluster: LocalCluster, text: str) -> None:
    wait_until(lambda: text in refusals(cluster), f"an alarm with {text!r}", every=0.5)


def wait_no_refusal(cluster: LocalCluster) -> None:
    wait_until(lambda: not refusals(cluster), "the alarm to end", every=0.5)


def replace_host(cluster: LocalCluster, host: LocalHost, build: Build) -> None:
    build.take_over(host.service, host.exporter)

    def reported() -> bool:
        view = host.get_cluster()
        versions = {row.host: (row.release, row.commit) for row in view.hosts}
        whole = view.leader and view.etcd_quorum.tolerated_failures == 1
        return bool(whole) and versions[host.name] == (build.release, build.commit)

    wait_until(reported, f"{host.name} to run {build.release}", every=0.2)


def member_ids(cluster: LocalCluster) -> set[str]:
    return {member["member_id"] for member in query(cluster, "get_members")["members"]}


def test_rolling_upgrade_and_rollback(cluster: LocalCluster, tmp_path: Path) -> None:
    old, new = adjacent_builds(tmp_path)
    gateway, members = cluster.gateway, member_ids(cluster)
    starts = [old] if old != THIS else []
    for build in (*starts, new, old):
        for host in cluster.hosts:
            replace_host(cluster, host, build)
            assert old.use_client(gateway.socket, host.name) == {"hits": [host.name], "error": None}
        for process in (gateway.control, gateway.dataplane):
            process.stop()
            log = LogMark(gateway.control)
            build.take_over(process)
            log.wait_line("Plan continued" if process is gateway.control else "Plan applied")
            cluster.wait_active()
        assert old.use_client(gateway.socket, "block") == {"hits": ["block"], "error": None}
        assert not refusals(cluster)
    assert member_ids(cluster) == members
    assert not any("is akv" in process.read_log() for process in cluster.processes)


def test_distant_host_is_refused_but_keeps_its_member_and_cards(
    cluster: LocalCluster, distant: Build
) -> None:
    members, leader = (
        member_ids(cluster),
        wait_until(lambda: cluster.hosts[0].get_cluster().leader, "a leader"),
    )
    refused = next(host for host in cluster.hosts if host.name == leader)
    logs = [LogMark(host.service) for host in cluster.hosts]
    replace_host(cluster, refused, distant)
    text = f"host {refused.name} is akv {distant.release} and host "
    wait_refusal(cluster, text)
    for log in logs:
        log.wait_line(text)
    assert refused.get_cluster().leader != refused.name
    assert member_ids(cluster) == members
    assert cluster.gateway.active_cards() == {card.serial for card in cluster.cards}
    assert (
        f"release {THIS.release} ({THIS.commit}): " in cli(cluster, "--output", "table", "get_cluster").stdout
    )

    replace_host(cluster, refused, THIS)
    wait_no_refusal(cluster)
    assert member_ids(cluster) == members


def test_running_gateway_keeps_its_cards_when_the_hosts_refuse_it(
    cluster: LocalCluster, distant: Build
) -> None:
    gateway = cluster.gateway
    gateway_log = LogMark(gateway.control)
    host_logs = [LogMark(host.service) for host in cluster.hosts]
    for host in cluster.hosts:
        distant.take_over(host.service)
    text = f"the gateway is akv {THIS.release} and host storage-"
    wait_refusal(cluster, text)
    gateway_log.wait_line(text)
    wait_until(lambda: any(text in log.read() for log in host_logs), "a host to log the refusal")
    cluster.wait_until(
        lambda: gateway.metrics()["xkv_gateway_cluster_answered", ""] == 0, "the gateway to be stale"
    )
    assert gateway.active_cards() == {card.serial for card in cluster.cards}
    assert THIS.use_client(gateway.socket, "block")["hits"] == ["block"]

    for host in cluster.hosts:
        THIS.take_over(host.service)
    cluster.wait_until(
        lambda: gateway.metrics()["xkv_gateway_cluster_answered", ""] == 1, "the gateway to recover"
    )
    wait_no_refusal(cluster)


def test_alarms_name_a_distant_client_card_and_control_process(cluster: LocalCluster, distant: Build) -> None:
    gateway, card = cluster.gateway, cluster.cards[0]
    distant.use_client(gateway.socket, "block")
    wait_refusal(cluster, f"namespace 'team': the client is akv {distant.series} ")
    [row] = query(cluster, "stats")["gateways"]
    assert (
        row["control_version"] == row["dataplane_version"] == {"release": THIS.release, "commit": THIS.commit}
    )

    distant.take_over(card)
    wait_refusal(
        cluster, f"card {card.serial}: the gateway is akv {THIS.series} and the card is akv {distant.series}"
    )

    logs = [LogMark(gateway.control), LogMark(gateway.dataplane)]
    distant.take_over(gateway.control)
    text = f"akv-control is akv {distant.release} and akv-dataplane is akv {THIS.release}"
    wait_refusal(cluster, text)
    for log in logs:
        log.wait_line(text)
    assert gateway.active_cards() == {other.serial for other in cluster.cards[1:]}
