"""Plans and events that GatewayView derives from snapshots and read failures."""

from __future__ import annotations

from dataclasses import dataclass, replace

from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.model.cards import ClusterSnapshot, Health, RegistryEntry
from controlplane.model.nvme import CardPath
from controlplane.model.slots import plan_slots
from controlplane.model.view import GatewayView
from tests.support.simulated_cluster import LIMITS, OTHER, UUID, Card, SimulatedCluster, texts


def test_first_snapshot_produces_a_plan() -> None:
    cluster = SimulatedCluster.of(4)
    decision = cluster.poll()
    assert texts([decision]) == ["Cluster plan in use"]
    assert decision.events[0].fields["fingerprint"] == cluster.plan.fingerprint
    assert cluster.plan.slot_plan.slots == plan_slots(cluster.snapshot().registry, 8).slots
    assert len(cluster.plan.routable) == 4
    assert cluster.view.cluster_uuid == UUID


def test_sick_card_leaves_after_three_polls_and_returns_immediately() -> None:
    cluster = SimulatedCluster.of(3)
    cluster.poll()
    cluster.cards[1].health = Health.SICK
    assert texts([cluster.poll(), cluster.poll()]) == []
    assert texts([cluster.poll()]) == ["Cluster card out of service"]
    assert not cluster.planned(cluster.cards[1]).routable
    assert cluster.planned(cluster.cards[1]).paths
    cluster.cards[1].health = Health.HEALTHY
    assert texts([cluster.early_read()]) == ["Cluster card in service"]
    assert len(cluster.plan.routable) == 3


def test_early_reads_do_not_count() -> None:
    cluster = SimulatedCluster.of(2)
    cluster.poll()
    cluster.cards[0].health = Health.SICK
    cluster.cards[1].listed = False
    assert texts(cluster.early_read() for _ in range(20)) == []
    cluster.poll()
    cluster.poll()
    assert len(cluster.plan.routable) == 2
    cluster.poll()
    assert not cluster.plan.routable


def test_fast_polls_count_once_per_interval() -> None:
    cluster = SimulatedCluster.of(1)
    cluster.poll()
    cluster.cards[0].health = Health.SICK
    for _ in range(25):
        cluster.now += 0.1
        cluster.view.observe(cluster.snapshot(), cluster.now, True)
    assert cluster.plan.routable
    cluster.now += 0.6
    cluster.view.observe(cluster.snapshot(), cluster.now, True)
    assert not cluster.plan.routable


def test_absent_card_keeps_its_slot() -> None:
    cluster = SimulatedCluster.of(3)
    cluster.poll()
    slots = cluster.plan.slot_plan
    cluster.cards[2].listed = False
    for _ in range(3):
        cluster.poll()
    gone = cluster.planned(cluster.cards[2])
    assert (gone.routable, gone.reason, gone.paths) == (False, "absent", ())
    cluster.cards[2] = replace(cluster.cards[2], listed=True, port=4999, device="xdp7")
    cluster.early_read()
    back = cluster.planned(cluster.cards[2])
    assert back.routable
    assert back.paths == (CardPath("tcp", "127.0.0.9", "4999"),)
    assert cluster.plan.slot_plan == slots


def test_new_device_and_port_apply_immediately() -> None:
    cluster = SimulatedCluster.of(2)
    cluster.poll()
    cluster.cards[0] = replace(cluster.cards[0], port=5001, device="xdp3", health=None)
    assert texts([cluster.early_read()]) == ["Cluster card paths changed"]
    assert len(cluster.plan.routable) == 2


def test_new_namespace_uuid_is_used() -> None:
    """Some targets change the UUID at every start, while the registry keeps the first one."""
    cluster = SimulatedCluster.of(1)
    cluster.poll()
    restarted = replace(cluster.cards[0].record(), uuid=OTHER)
    cluster.early_read(cards=(restarted,))
    assert cluster.planned(cluster.cards[0]).uuid == OTHER
    assert cluster.plan.routable


def test_health_of_another_serial_is_ignored() -> None:
    cluster = SimulatedCluster.of(1)
    cluster.poll()
    cluster.cards[0] = replace(cluster.cards[0], health=Health.SICK, health_serial="L9P9")
    for _ in range(5):
        cluster.poll()
    assert cluster.plan.routable


def test_a_disabled_host_is_not_routed_to() -> None:
    cluster = SimulatedCluster.of(2)
    cluster.poll()
    cluster.cards[0].enabled = False
    assert texts([cluster.poll()]) == ["Cluster card out of service"]
    assert cluster.planned(cluster.cards[0]).reason == "host disabled"


def test_slot_move_is_logged_and_counted() -> None:
    """Take serials whose third card displaces one of the first two, found by search over plans."""
    for number in range(1000):
        names = [f"{letter}{number}" for letter in "ABC"]
        entries = [RegistryEntry(serial, "", "", seq) for seq, serial in enumerate(names)]
        before, after = plan_slots(entries[:2], 8), plan_slots(entries, 8)
        if any(after.slot_of(serial) != before.slot_of(serial) for serial in names[:2]):
            break
    cluster = SimulatedCluster([Card(names[0], 0), Card(names[1], 1)])
    cluster.poll()
    old = cluster.plan.fingerprint
    cluster.cards.append(Card(names[2], 2))
    decision = cluster.early_read()
    assert texts([decision]) == ["Cluster slot plan changed", "Cluster card joined"]
    assert decision.events[0].fields["previous_fingerprint"] == old
    assert decision.events[0].fields["fingerprint"] == cluster.plan.fingerprint != old
    assert cluster.view.slots_moved == 1


def test_join_into_free_slot_moves_no_card() -> None:
    cluster = SimulatedCluster.of(0)
    cluster.poll()
    cluster.cards.append(Card("L0P0", 0))
    assert texts([cluster.early_read()]) == ["Cluster card joined"]
    assert cluster.view.slots_moved == 0


def test_forget_needs_three_polls() -> None:
    cluster = SimulatedCluster.of(3)
    cluster.poll()
    card = cluster.cards.pop()
    assert texts([cluster.early_read(), cluster.poll(), cluster.poll()]) == []
    assert "Cluster card forgotten" in texts([cluster.poll()])
    assert card.serial not in cluster.plan.slot_plan.slots.values()


def test_ninth_card_is_logged_once() -> None:
    cluster = SimulatedCluster.of(9)
    decisions = [cluster.poll(), cluster.poll()]
    ninth = [event for event in decisions[0].events if event.text == "Cluster problem"]
    assert [event.level for event in ninth] == ["error"]
    assert "L0P8" in str(ninth[0].fields["problem"])
    assert texts(decisions[1:]) == []
    assert cluster.view.surplus == ("L0P8",)
    assert len(cluster.plan.cards) == 8


def with_limit(cluster: SimulatedCluster, limit: int) -> ClusterSnapshot:
    snapshot = cluster.snapshot()
    assert snapshot.config is not None
    return replace(snapshot, config=replace(snapshot.config, card_limit=limit))


def test_raised_limit_adds_cards_and_survives_a_restart() -> None:
    cluster = SimulatedCluster.of(20)
    assert "clustercli cards limit" in str(cluster.poll().events[-1].fields["problem"])
    decision = cluster.view.observe(with_limit(cluster, 64), 100.0, is_poll=False)
    assert set(texts([decision])) == {"Cluster card joined", "Cluster problem solved"}
    assert (len(cluster.plan.cards), cluster.view.slots_moved) == (20, 0)
    restarted = GatewayView(LIMITS, cluster.plan.num_dbs)
    restarted.adopt(cluster.plan)
    assert not restarted.observe(with_limit(cluster, 64), 101.0, is_poll=True).changed


def test_lowered_limit_waits_for_a_forgotten_card_to_leave() -> None:
    cluster = SimulatedCluster.of(9)
    cluster.view.observe(with_limit(cluster, 9), 0.0, is_poll=True)
    cluster.cards.pop(0)
    for _ in range(5):
        cluster.poll()
        assert not cluster.view.surplus
    assert len(cluster.plan.cards) == 8


def test_a_card_moved_from_a_disabled_host_is_found_on_the_other() -> None:
    cluster = SimulatedCluster.of(1)
    cluster.poll()
    moved = replace(cluster.cards[0].record(), host="new-host", paths=(CardPath("tcp", "127.0.0.8", "4420"),))
    cluster.cards[0].enabled = False
    assert "Cluster problem" not in texts([cluster.poll(cards=(cluster.cards[0].record(), moved))])
    assert cluster.planned(cluster.cards[0]).paths == moved.paths
    assert cluster.plan.routable


def test_failures_change_nothing_and_do_not_count() -> None:
    cluster = SimulatedCluster.of(2)
    cluster.poll()
    cluster.cards[0].health = Health.SICK
    cluster.poll()
    cluster.poll()
    decisions = [cluster.view.failed("no answer within 0.5 s", cluster.now + number) for number in range(100)]
    assert texts(decisions) == ["Cluster stale"]
    assert len(cluster.plan.routable) == 2


def test_a_restarted_view_continues_from_the_plan() -> None:
    cluster = SimulatedCluster.of(3)
    cluster.cards[2].health = Health.SICK
    cluster.poll()
    adopted = GatewayView(LIMITS, 128)
    adopted.adopt(cluster.plan)
    restarted = replace(cluster, view=adopted)
    cluster.cards[2].health = Health.UNKNOWN
    cluster.cards[0].health = Health.SICK
    decision = restarted.poll()
    assert not decision.changed
    assert restarted.plan == cluster.plan
    restarted.poll()
    restarted.poll()
    assert restarted.planned(cluster.cards[0]).reason == "sick"
    assert restarted.planned(cluster.cards[2]).reason == "sick"


def test_plan_of_another_cluster_is_not_adopted() -> None:
    cluster = SimulatedCluster.of(1)
    cluster.poll()
    view = GatewayView(LIMITS, 128, OTHER)
    view.adopt(cluster.plan)
    assert view.plan is None
    assert view.observe(cluster.snapshot(), 0.0, True).stale


@dataclass(frozen=True)
class Step:
    card: int
    health: Health
    listed: bool
    failed: bool
    early: bool


steps = st.lists(
    st.builds(Step, st.integers(0, 3), st.sampled_from(Health), st.booleans(), st.booleans(), st.booleans()),
    max_size=40,
)


@settings(max_examples=50)
@given(steps)
def test_health_and_presence_never_move_slots(history: list[Step]) -> None:
    cluster = SimulatedCluster.of(4)
    cluster.poll()
    initial = cluster.plan
    for step in history:
        cluster.cards[step.card].health = step.health
        cluster.cards[step.card].listed = step.listed
        if step.failed:
            cluster.view.failed("unavailable", cluster.now)
        elif step.early:
            cluster.early_read()
        else:
            cluster.poll()
        assert cluster.plan.slot_plan == initial.slot_plan
        assert cluster.plan.fingerprint == initial.fingerprint
