"""Single rules of the cycle, each shown by a scripted fault in a simulated cluster."""

from __future__ import annotations

import copy
import pickle
from dataclasses import replace
from math import inf

import pytest

from controlplane.cluster.decision import decide
from controlplane.cluster.decision.actions import (
    Action,
    ArchiveData,
    ListCards,
    ProbeMember,
    RunEtcd,
    SaveMembership,
    UpdateHealth,
)
from controlplane.cluster.decision.local_member import MAX_BACKOFF
from controlplane.cluster.decision.observation import Disk, Failed, Observation
from controlplane.cluster.decision.reconcile import blocked_alarms
from controlplane.cluster.decision.state import State
from controlplane.cluster.etcd.runner import EtcdExit
from tests.simulation import history
from tests.simulation.etcd_model import QUOTA_BYTES
from tests.simulation.history import converge, formed_cluster, run_for
from tests.simulation.host import HANDLERS, Data, Host, Service, Task
from tests.simulation.world import World


def leader_and_followers(world: World) -> tuple[Host, list[Host]]:
    assert world.newest is not None
    assert world.newest.leader is not None
    leader = world.hosts[world.newest.leader.name]
    return leader, [host for host in world.hosts.values() if host is not leader]


def leader_and_voting_follower(world: World) -> tuple[Host, Host]:
    leader, followers = leader_and_followers(world)
    assert world.newest is not None
    voters = world.newest.voters
    return leader, next(host for host in followers if host.data and host.data.member_id in voters)


def state_of(host: Host) -> State:
    assert host.service is not None
    return host.service.state


def logged(world: World, event: str) -> list[str]:
    return [str(details) for _, _, name, details in world.trace if name == event]


def test_decide_is_pure() -> None:
    world = formed_cluster(3)
    host, _ = leader_and_followers(world)
    state = state_of(host)
    before, observation = copy.deepcopy(state), Observation(host.membership, Disk(free_bytes=1 << 30))
    first, second = (decide.decide(state, observation, world.now + 2) for _ in range(2))
    assert first.actions
    assert first == second
    assert state == before


def test_healthy_cluster_changes_and_logs_nothing() -> None:
    world = formed_cluster(4)
    assert world.newest is not None
    run_for(world, 10)
    before, world.trace = world.newest.revision, []
    run_for(world, 120)
    assert (world.newest.revision, world.trace) == (before, [])


def test_hung_probes_and_card_cli_do_not_delay_health_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    world, start = formed_cluster(3), Host._start
    started: list[Action] = []

    def hang(host: Host, service: Service, task: Task) -> None:
        started.append(task.action)
        if isinstance(task.action, ListCards | ProbeMember):
            service.tasks.append(replace(task, ready_at=inf))
        else:
            start(host, service, task)

    monkeypatch.setattr(Host, "_start", hang)
    run_for(world, 60)
    assert sum(isinstance(action, ListCards) for action in started) == 3, "once on each host"
    assert sum(isinstance(action, UpdateHealth) for action in started) >= 25


def test_dead_voter_is_replaced_by_the_learner_after_its_strikes() -> None:
    world = formed_cluster(4)
    leader, victim = leader_and_voting_follower(world)
    history.crash_host(victim, inf)
    run_for(world, 40)
    removal, promotion = logged(world, "ChangeMembership")[:2]
    assert removal == f"remove of {victim.name}: unresponsive for {leader.config.bad_member_strikes} cycles"
    assert promotion.startswith("promote")
    assert world.newest is not None
    assert (len(world.newest.voters), len(world.newest.connected)) == (3, 3)


def test_two_dead_voters_of_five_are_removed_and_rejoin() -> None:
    world = formed_cluster(5)
    assert world.newest is not None
    _, followers = leader_and_followers(world)
    for host in followers[:2]:
        history.crash_host(host, world.now + 60)
    run_for(world, 50)
    assert (len(world.newest.voters), len(world.newest.connected)) == (3, 3)
    assert world.newest.view().enabled_hosts == set(world.hosts)
    converge(world)
    assert len(world.newest.voters) == 5


def test_voter_that_responds_to_the_fresh_check_is_kept() -> None:
    world = formed_cluster(4)
    leader, victim = leader_and_voting_follower(world)
    history.suspend_etcd(victim, inf)
    world.reconnect()
    # Results of this cycle's probes are fixed once it has run, so the voter returns right before it.
    while True:
        before = pickle.dumps(world)
        run_for(world, 0.1)
        if (term := state_of(leader).term) is not None and term.planned is not None:
            break
    world = pickle.loads(before)
    world.hosts[victim.name].faults.clear()
    world.reconnect()
    run_for(world, 20)
    assert logged(world, "ChangeMembership") == []


def test_new_leader_gives_no_strikes_while_it_warms_up() -> None:
    world = formed_cluster(5)
    former, followers = leader_and_followers(world)
    history.crash_host(former, inf)
    strikes: dict[int, int] = {}
    while len(strikes) < former.config.warmup_cycles + 2:
        run_for(world, 0.1)
        for term in filter(None, (state_of(host).term for host in followers)):
            if term.membership_cycles:
                strikes[term.membership_cycles] = sum(term.strikes.values())
    assert list(strikes.values()) == [0, 0, 1, 2]


def is_ready(host: Host) -> bool:
    return host.service is not None and host.service.ready


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_every_host_of_a_settled_cluster_is_ready(size: int) -> None:
    world = formed_cluster(size)
    run_for(world, 5)
    assert all(map(is_ready, world.hosts.values()))


def test_host_that_lost_its_data_is_ready_only_as_a_voter() -> None:
    world = formed_cluster(3)
    _, victim = leader_and_voting_follower(world)
    history.lose_data(victim, inf)
    run_for(world, 2)
    deadline = world.now + 120
    while not is_ready(victim):
        assert world.now < deadline
        run_for(world, 0.1)
    assert world.newest is not None
    assert victim.data is not None
    assert victim.data.member_id in world.newest.voters


def test_even_voter_count_is_corrected_only_after_its_delay() -> None:
    world = formed_cluster(5)
    leader, followers = leader_and_followers(world)
    history.remove_node(followers[0], inf)
    run_for(world, 60)
    times = [at for at, _, event, _ in world.trace if event == "ChangeMembership"]
    assert "even voter count (4)" in logged(world, "ChangeMembership")[1]
    assert times[1] - times[0] >= leader.config.even_voters_seconds
    assert world.newest is not None
    assert (len(world.newest.voters), len(world.newest.connected)) == (3, 4)


def test_learner_that_never_starts_is_removed_after_its_delay() -> None:
    world = formed_cluster(3)
    leader, (victim, _) = leader_and_followers(world)
    history.lose_data(victim, inf)
    while not any(step.startswith("add") for step in logged(world, "ChangeMembership")):
        run_for(world, 0.1)
    history.fill_disk(victim, inf)
    added_at = world.now
    while not logged(world, "learner timed out"):
        run_for(world, 0.5)
    assert "never started" in logged(world, "learner timed out")[0]
    assert world.now - added_at >= leader.config.learner_seconds


def test_lasting_hold_raises_an_alarm() -> None:
    world = formed_cluster(3)
    leader, (dead, removed) = leader_and_followers(world)
    history.crash_host(dead, inf)
    run_for(world, 5)
    history.remove_node(removed, inf)
    run_for(world, 6)
    assert blocked_alarms(state_of(leader)) == []
    run_for(world, 20)
    (alarm,) = blocked_alarms(state_of(leader))
    assert "the quorum would be lost" in alarm.text


def test_corrupt_data_is_kept_and_tried_again_while_there_is_no_quorum() -> None:
    world = formed_cluster(3)
    first, second, _ = world.hosts.values()
    history.crash_host(second, world.now + 90)
    history.corrupt_data(first, inf)
    run_for(world, 60)
    assert any("its data is corrupt" in line for line in logged(world, "etcd member down"))
    assert first.data is not None
    first.data.corrupt = False
    converge(world)
    assert logged(world, "ArchiveData") == logged(world, "ChangeMembership") == []


def test_fenced_host_keeps_its_data_until_it_is_admitted() -> None:
    world = formed_cluster(3)
    survivor, fenced, _ = world.hosts.values()
    assert world.newest is not None
    history.restore(survivor, world.newest)
    while fenced.membership is not None and fenced.membership.phase != "fenced":
        run_for(world, 0.1)
    history.crash_host(survivor, inf)
    run_for(world, 60)
    assert (fenced.etcd, fenced.data is not None) == (None, True)


def test_failing_new_member_backs_off_and_keeps_the_archive(monkeypatch: pytest.MonkeyPatch) -> None:
    world = formed_cluster(3)
    leader, (host, _) = leader_and_followers(world)
    leader_state = state_of(leader)
    leader_state.config = replace(leader_state.config, learner_seconds=inf)
    archived: list[Data | None] = []

    def archive(host: Host, *_: object) -> None:
        archived.append(host.data)
        host.data = None

    def fail_after_writing_a_log(host: Host, _: Task, action: RunEtcd) -> EtcdExit:
        assert world.newest is not None
        host.data = Data(world.newest, action.membership.member_id)
        return EtcdExit(1, "boom")

    assert host.data is not None
    host.data = replace(host.data, member_id=99)
    history.crash_etcd(host, inf)
    monkeypatch.setitem(HANDLERS, ArchiveData, archive)
    monkeypatch.setitem(HANDLERS, RunEtcd, fail_after_writing_a_log)
    run_for(world, 120)
    assert [data.member_id for data in archived if data is not None] == [99]
    starts = [at for at, _, event, _ in world.trace if event == "RunEtcd"]
    assert starts[-1] - starts[-2] >= MAX_BACKOFF
    assert sum("boom" in line for line in logged(world, "etcd member down")) == 1


def test_unwritable_member_file_is_the_hosts_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    world = formed_cluster(3)
    host = world.hosts["h2"]
    monkeypatch.setitem(HANDLERS, SaveMembership, lambda *_: Failed("Read-only file system"))
    history.lose_data(host, inf)
    run_for(world, 40)
    assert state_of(host).problem == "cannot write member.json: Read-only file system"


def test_leader_with_a_wrong_clock_resigns() -> None:
    world = formed_cluster(3)
    former, _ = leader_and_followers(world)
    former.faults["clock wrong"] = inf
    run_for(world, 20)
    assert logged(world, "Resign") == ["this host's clock is wrong"]
    assert leader_and_followers(world)[0] is not former


def test_moved_host_neither_starts_its_member_nor_leads() -> None:
    world = formed_cluster(3)
    host, followers = leader_and_followers(world)
    for follower in followers:
        history.suspend_service(follower, inf)
    history.crash_host(host, world.now + 1)
    host.config = replace(host.config, peer_url="http://elsewhere:2380")
    run_for(world, 30)
    assert logged(world, "RunEtcd") == logged(world, "Campaign") == []
    assert "peer URL of this host changed" in str(state_of(host).problem)


def test_nospace_is_cleared_by_the_raft_leaders_host_which_defragments_itself_last() -> None:
    world = formed_cluster(5)
    assert world.newest is not None
    raft_leader = world.newest.members[world.newest.raft_leader].name
    history.exhaust_quota(world.hosts["h1"], inf)
    world.reconnect()
    converge(world)
    steps = [entry for entry in world.trace if entry[2] in {"Compact", "Defragment", "Disarm"}]
    assert [event for _, _, event, _ in steps] == ["Compact", *["Defragment"] * 5, "Disarm"]
    assert {host for _, host, _, _ in steps} == {raft_leader}
    assert raft_leader in logged(world, "Defragment")[-1]


def test_nospace_backs_off_and_is_reported_once_if_live_data_fills_the_quota(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = formed_cluster(3)
    monkeypatch.setattr("tests.simulation.host.LIVE_BYTES", QUOTA_BYTES)
    history.exhaust_quota(world.hosts["h1"], inf)
    world.reconnect()
    run_for(world, 100)
    assert len(logged(world, "Compact")) == 4, "at 0, 10, 30 and 70 s"
    assert logged(world, "Disarm") == []
    (problem,) = logged(world, "etcd alarm not cleared")
    assert "raise AWC_ETCD_QUOTA_BYTES" in problem


def test_voter_is_not_replaced_while_its_name_does_not_resolve() -> None:
    world = formed_cluster(4)
    assert world.newest is not None
    _, voter = leader_and_voting_follower(world)
    members = set(world.newest.members)
    voter.resolves, voter.side = False, voter.side + 1
    run_for(world, 300)
    assert set(world.newest.members) == members
    voter.resolves = True
    run_for(world, 60)
    assert set(world.newest.members) < members


def install_release(host: Host, release: str) -> None:
    host.config = replace(host.config, release=release)
    history.crash_host(host, 1.0)
    run_for(host.world, 30)


def test_hosts_that_skip_a_release_are_refused_while_they_are_few_and_lose_no_member() -> None:
    world = formed_cluster(3)
    assert world.newest is not None
    first, (second, third) = leader_and_followers(world)
    voters, world.trace = set(world.newest.voters), []
    for upgraded, refused in ((first, [first]), (second, [third]), (third, [])):
        install_release(upgraded, "0.3.0")
        assert leader_and_followers(world)[0] not in refused
        for host in world.hosts.values():
            assert list(state_of(host).refused_hosts) == [other.name for other in refused]
    assert set(world.newest.voters) == voters
    assert not logged(world, "ChangeMembership")


def test_refused_host_leaves_a_vacancy_to_the_others() -> None:
    world = formed_cluster(5)
    _, (refused, *_) = leader_and_followers(world)
    install_release(refused, "0.3.0")
    for _ in range(10):
        history.crash_host(leader_and_followers(world)[0], 8.0)
        run_for(world, 40)
    assert refused.name not in {host for _, host, event, _ in world.trace if event == "leadership won"}
