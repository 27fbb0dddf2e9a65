"""The failure table of the operator's manual, on three hosts with traffic through two gateways.

The tests marked `gate` are the rows of that table. The others are further failures of the same cluster.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.support.netns_cluster.checks import (
    CARD_IN,
    CARD_OUT,
    PLAN_CHANGED,
    RECOVERED,
    STALE,
    LogCursor,
    active_in_status,
    assert_expected_slots,
    expect_no_impact,
    is_stale,
    logged_at,
    new_serial,
    wait_logged_state,
)
from tests.support.netns_cluster.console import cards_of
from tests.support.netns_cluster.fixture import REQUIRES_NETNS, ClusterFixture
from tests.support.netns_cluster.gateway import SICK_POLLS
from tests.support.netns_cluster.host import CardSpec, StorageHost
from tests.support.procs import Mark, mark_logs
from tests.support.softcard import card_cli

pytestmark = REQUIRES_NETNS
MONITORED = SECURE = True

VICTIM = "L1P0"
OTHERS = {"L0P0", "L2P0"}
HEALTHY, SICK, UNKNOWN = 0, 1, 2


def member_ids(cluster: ClusterFixture, via: StorageHost) -> dict[str, str]:
    document = cluster.wait(lambda: cluster.console.get_members(via), "get_members succeeds")
    return {member["host"]: member["member_id"] for member in document["members"]}


def wait_reason(cluster: ClusterFixture, health: int, text: str) -> dict[str, Any]:
    """Wait until the victim has this health for a reason that contains `text`, and return its entry."""

    def probe() -> dict[str, Any] | None:
        document = cluster.console.get_cluster(cluster.hosts["storage-1"])
        card = cards_of(document).get(VICTIM) if document else None
        return card if card and card["health_xdp"] == health and text in card["reason"] else None

    return cluster.wait(probe, f"health {health} because of {text!r}")


def marked_sick(cluster: ClusterFixture, after: Mark) -> set[str]:
    """Return the serials that a leader marked sick after the mark."""
    return {
        event["serial"] for event in cluster.logged("health", after=after) if event["health_xdp"] == "sick"
    }


@pytest.mark.gate
def test_etcd_outage_has_no_impact(cluster: ClusterFixture) -> None:
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        for host in cluster.members:
            host.suspend(host.wait_etcd())
        wait_logged_state(cluster, STALE)
        traffic.wait_pass()
        cluster.wait(lambda: all(map(is_stale, cluster.gateways)), "the status files say stale")
        refused = cluster.console.cli(cluster.members[0], "get_cluster", seconds=10.0)
        assert refused.code != 0
        assert "etcd" in refused.err
        assert len(member_ids(cluster, cluster.members[0])) == 3
        for host in cluster.members:
            host.resume()
        wait_logged_state(cluster, RECOVERED)


@pytest.mark.gate
def test_lost_quorum_recovers_with_the_same_members(cluster: ClusterFixture) -> None:
    survivor, *victims = cluster.members
    before = member_ids(cluster, survivor)
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        for host in victims:
            assert host.service is not None
            host.service.kill()  # This also kills its etcd.
        wait_logged_state(cluster, STALE)
        assert cluster.console.cli(survivor, "get_cluster", seconds=10.0).code != 0
        traffic.wait_pass()
        for host in victims:
            host.start()
        wait_logged_state(cluster, RECOVERED)
        cluster.wait_healthy()
    assert member_ids(cluster, survivor) == before


@pytest.mark.gate
def test_killed_etcd_member_is_restarted(cluster: ClusterFixture) -> None:
    host = cluster.hosts["storage-1"]
    before = member_ids(cluster, host)
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        killed = host.kill_etcd()
        host.wait_etcd(other_than=killed)
        cluster.wait_healthy()
    assert member_ids(cluster, host) == before


@pytest.mark.gate
def test_etcd_member_that_lost_its_data_is_replaced(cluster: ClusterFixture) -> None:
    host, observer = cluster.hosts["storage-1"], cluster.hosts["storage-3"]
    before = member_ids(cluster, observer)
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        host.lose_disk()
        cluster.wait(
            lambda: member_ids(cluster, observer).get(host.name) not in {None, before[host.name]},
            "the member is replaced",
        )
        cluster.wait_healthy()
    now = member_ids(cluster, observer)
    assert {name for name in now if now[name] != before[name]} == {host.name}
    cluster.wait_quorum(3, 1)


@pytest.mark.gate
def test_missing_metrics_take_no_card_out_of_service(cluster: ClusterFixture) -> None:
    with cluster.traffic() as traffic, expect_no_impact(cluster, traffic):
        for host in cluster.members:
            assert host.exporter is not None
            host.exporter.kill()
        wait_reason(cluster, UNKNOWN, "Prometheus cannot scrape")
        cluster.wait_health(dict.fromkeys(cluster.serials, UNKNOWN))
        traffic.wait_pass()
        cluster.heal()


def test_packet_loss_marks_a_card_sick_only_when_two_hosts_see_it(cluster: ClusterFixture) -> None:
    (first, victim, second), started = cluster.monitored_hosts(), mark_logs()

    def loss_reported() -> bool:
        events = cluster.logged("packet loss unconfirmed", after=started)
        reasons = [event["reason"] for event in events if event["subject"] == VICTIM]
        return any(f"packet loss reported by {first.name} is unconfirmed" in reason for reason in reasons)

    with cluster.traffic() as traffic:
        with expect_no_impact(cluster, traffic):
            victim.drop_pings(first.net)
            cluster.wait(loss_reported, "the leader reports the loss")
            traffic.wait_pass()
            cluster.wait_health({VICTIM: HEALTHY})
        assert not marked_sick(cluster, started)
        with traffic.expect_card_lost(VICTIM):
            victim.drop_pings(second.net)
            wait_reason(cluster, SICK, f"{first.name}, {second.name} cannot reach")
            cluster.wait_health(dict.fromkeys(OTHERS, HEALTHY))
            cluster.wait_in_use(OTHERS)
        victim.allow_pings()
        cluster.wait_in_use(cluster.serials)
        traffic.assert_all_hits()


@pytest.mark.gate
def test_sick_card_leaves_service_until_healthy(cluster: ClusterFixture) -> None:
    host, fingerprint = cluster.hosts["storage-2"], cluster.wait_same_plan()
    with cluster.traffic() as traffic:
        logs = LogCursor(cluster)
        with traffic.expect_card_lost(VICTIM):
            host.report_sick(VICTIM)
            card = cards_of(cluster.wait_health({VICTIM: SICK}))[VICTIM]
            out = logs.wait_all(CARD_OUT, VICTIM)
            cluster.wait_in_use(OTHERS)
        assert "storage service" in card["reason"]
        for event in out:
            assert event["reason"] == "sick"
            assert logged_at(event) - card["since"] >= (SICK_POLLS - 1) * cluster.intervals.poll_ms / 1000
        cluster.wait(
            lambda: all(active_in_status(g) == OTHERS for g in cluster.gateways),
            "the status files are updated",
        )
        host.restore_card_cli()
        logs.wait_all(CARD_IN, VICTIM)
        cluster.wait_in_use(cluster.serials)
        traffic.assert_all_hits()
    assert cluster.wait_same_plan() == fingerprint
    for gateway in cluster.gateways:
        assert [event["event"] for event in logs.events(gateway, CARD_OUT, CARD_IN)] == [CARD_OUT, CARD_IN]


@pytest.mark.gate
def test_card_keeps_its_slot_under_a_new_device_name_and_port(cluster: ClusterFixture) -> None:
    host, fingerprint = cluster.hosts["storage-2"], cluster.wait_same_plan()
    first, started = host.specs[VICTIM], mark_logs()
    try:
        with cluster.traffic() as traffic:
            with traffic.expect_card_lost(VICTIM):
                host.cards[VICTIM].kill()
                cluster.wait_in_use(OTHERS)
                wait_reason(cluster, SICK, "xdp_service_status 0")
            host.start_card(CardSpec(VICTIM, "xdp7", first.port + 1))
            cluster.wait_in_use(cluster.serials)
            traffic.assert_all_hits()
        assert cluster.wait_same_plan() == fingerprint
        document = cluster.wait(cluster.get_cluster, "get_cluster succeeds")
        assert cards_of(document)[VICTIM]["device"] == "xdp7"
        assert marked_sick(cluster, started) == {VICTIM}
    finally:
        host.cards[VICTIM].stop()
        host.specs[VICTIM] = first


@pytest.mark.gate
def test_absent_card_is_disconnected_but_keeps_its_slot(cluster: ClusterFixture) -> None:
    host, fingerprint = cluster.hosts["storage-2"], cluster.wait_same_plan()
    state = ("--state-dir", str(host.card_state), "--id", host.specs[VICTIM].device)

    def no_controllers() -> bool:
        return '"controllers":0' in card_cli("ctl", *state, "stats").stdout.replace(" ", "")

    with cluster.traffic() as traffic:
        logs = LogCursor(cluster)
        with traffic.expect_card_lost(VICTIM):
            host.hide_cards(VICTIM)
            out = logs.wait_all(CARD_OUT, VICTIM)
            cluster.wait_in_use(OTHERS)
            cluster.wait(no_controllers, "the gateways removed their controllers")
        assert {event["reason"] for event in out} == {"absent"}
        document = cluster.get_cluster()
        assert document is not None
        assert VICTIM not in cards_of(document)
        assert cluster.wait_same_plan() == fingerprint, "the card keeps its slot"
        host.restore_card_cli()
        cluster.wait_in_use(cluster.serials)
        traffic.assert_all_hits()


@pytest.mark.gate
def test_host_power_loss_costs_only_its_own_dialogs(cluster: ClusterFixture) -> None:
    host, via = cluster.hosts["storage-2"], cluster.hosts["storage-1"]
    with cluster.traffic() as traffic:
        with traffic.expect_card_lost(VICTIM):
            host.power_off()
            cluster.wait_in_use(OTHERS)
            cluster.wait_health({VICTIM: UNKNOWN, "L0P0": HEALTHY, "L2P0": HEALTHY}, via)
        cluster.wait_quorum(3, 0, via)
        host.start_all()
        cluster.wait_in_use(cluster.serials)
        traffic.assert_all_hits()


@pytest.mark.gate
def test_host_joining_with_a_card_costs_no_hits(cluster: ClusterFixture, extra_host: StorageHost) -> None:
    extra_host.start_card(CardSpec(new_serial(cluster.serials, displaces=False)))
    logs = LogCursor(cluster)
    with cluster.traffic() as traffic, traffic.expect_all_hits():
        cluster.join(extra_host)
        cluster.wait_in_use(cluster.serials)
    assert_expected_slots(cluster)
    logs.assert_none(PLAN_CHANGED, CARD_OUT)
    cluster.wait_healthy()


def test_hung_card_is_detected_by_timeouts_and_raises_an_alarm(cluster: ClusterFixture) -> None:
    host, alarm = cluster.hosts["storage-2"], ("card-unreachable", VICTIM)
    with cluster.traffic() as traffic:
        with traffic.expect_card_lost(VICTIM):
            host.suspend(host.cards[VICTIM].pid)
            cluster.wait_in_use(OTHERS)
        cluster.wait(lambda: alarm in (cluster.console.alarms(host) or ()), "the alarm")
        cluster.heal()
        traffic.assert_all_hits()
        cluster.wait_no_alarms()


def test_failed_drive_makes_an_idle_card_sick_and_is_named(cluster: ClusterFixture) -> None:
    """Threat model: if it is an unmodified software card, a card cannot hide a failed drive."""
    host, other = cluster.hosts["storage-2"], cluster.hosts["storage-1"]
    error = f"{host.card_file(VICTIM)}: writes fail: Input/output error"
    host.inject(VICTIM, "file-write error error=EIO")
    wait_reason(cluster, SICK, error)
    cluster.wait_in_use(OTHERS)
    cards = cluster.request(other, "cards")
    [place] = next(card["places"] for card in cards["cards"] if card["xdp_serial"] == VICTIM)
    assert (place["health_xdp"], place["state"], place["reason"]) == (
        SICK,
        "running",
        f"drive failed: {error}",
    )
    assert any(alarm["name"] == "card-sick" and error in alarm["text"] for alarm in cards["status"]["alarms"])
    checks = json.loads(cluster.console.cli(host, "doctor").out)["checks"]
    found = {(check["name"], check["result"]) for check in checks if error in check["text"]}
    assert found == {("drive-xdp0", "failed"), ("alarm-card-sick", "warning")}
    cluster.heal()
    cluster.wait_no_alarms()


def wait_alarm(cluster: ClusterFixture, name: str, text: str) -> dict[str, str]:
    """Wait for an alarm about the victim whose details contain `text`."""

    def probe() -> dict[str, str] | None:
        alarms = cluster.request(cluster.hosts["storage-1"], "cards")["status"]["alarms"]
        return next(
            (a for a in alarms if (a["name"], a["subject"]) == (name, VICTIM) and text in a["text"]), None
        )

    return cluster.wait(probe, f"the alarm {name}")


def test_gateways_name_a_slow_or_full_card_but_cannot_make_it_sick(cluster: ClusterFixture) -> None:
    """Threat model: a gateway cannot mark a card as sick, or remove it from other gateways."""
    host, started = cluster.hosts["storage-2"], mark_logs()
    with cluster.traffic():
        host.inject(VICTIM, "io delay ms=2500")
        assert wait_alarm(cluster, "card-slow", "")["severity"] == "warning"
        host.resume()
        host.inject(VICTIM, "connect error status=0x181")
        host.inject(VICTIM, "any drop")
        assert "--max-connections" in wait_alarm(cluster, "card-unreachable", "connection-limit")["remedy"]
        cluster.heal()
        cluster.wait_no_alarms()
    assert not marked_sick(cluster, started)


def test_isolated_host_costs_only_its_own_card(cluster: ClusterFixture) -> None:
    started = mark_logs()
    with cluster.traffic() as traffic:
        with traffic.expect_card_lost(VICTIM):
            cluster.network.isolate(cluster.hosts["storage-2"].net)
            cluster.wait_in_use(OTHERS)
            assert wait_reason(cluster, SICK, "")["reason"].startswith("packet loss")
        assert marked_sick(cluster, started) == {VICTIM}
        cluster.heal()
        traffic.assert_all_hits()


def test_alarm_names_icmp_if_a_firewall_drops_it(cluster: ClusterFixture) -> None:
    host = cluster.hosts["storage-2"].net
    host.nft(
        "add table ip no_ping; add chain ip no_ping input { type filter hook input priority 0; }; "
        "add rule ip no_ping input icmp type echo-request drop"
    )
    try:
        alarm = wait_alarm(cluster, "card-sick", "packet loss")
    finally:
        host.nft("delete table ip no_ping")
    assert "ICMP" in alarm["text"], alarm
    assert "firewall of storage-2" in alarm["remedy"]
    cluster.wait_in_use({VICTIM, *OTHERS})
