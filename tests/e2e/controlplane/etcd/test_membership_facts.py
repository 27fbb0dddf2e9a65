"""Behaviour of real etcd that the cluster service relies on, and that a model of etcd must reproduce.

The tests use etcd's JSON gateway and none of our client. Times are checked only as lower bounds, which a slow
machine cannot break.
"""

from __future__ import annotations

import base64
import json
import shutil
import time
import urllib.error
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.addresses import LoopbackNet
from tests.support.etcd import EtcdCluster, EtcdMember, run_etcd
from tests.support.procs import START, mark_logs, wait_until

KEY = base64.b64encode(b"/key").decode()
UNHEALTHY, NOT_IN_SYNC, NO_SPACE = "unhealthy cluster", "in sync with leader", "database space exceeded"
# etcd refuses membership changes until its peers have been connected for this long.
HEALTH_SECONDS = 5.0
ELECTION_SECONDS = 1.0
LEASE_SECONDS = 3


class Refused(Exception):
    """etcd answered with an error."""


def call(member: EtcdMember, path: str, **body: object) -> dict[str, Any]:
    try:
        return member.call(path, body)
    except urllib.error.HTTPError as error:
        with error:
            raise Refused(json.load(error)["message"]) from None


def call_despite(refusal: str, member: EtcdMember, path: str, **body: object) -> dict[str, Any]:
    """Repeat a call for as long as etcd answers with `refusal`."""

    def attempt() -> dict[str, Any] | None:
        try:
            return call(member, path, **body)
        except Refused as error:
            if refusal not in str(error):
                raise
            return None

    return wait_until(attempt, f"{path} to succeed", every=0.2)


def add_learner(via: EtcdMember, learner: EtcdMember) -> dict[str, Any]:
    return dict(call(via, "cluster/member/add", peerURLs=[learner.peer_url], isLearner=True)["member"])


def header(member: EtcdMember) -> dict[str, str]:
    return dict(wait_until(member.status, f"{member.name} to respond")["header"])


def lose_data(member: EtcdMember) -> None:
    member.running.kill()
    shutil.rmtree(member.directory)


def put_leased_key(member: EtcdMember) -> str:
    lease: str = call(member, "lease/grant", TTL=LEASE_SECONDS)["ID"]
    call(member, "kv/put", key=KEY, lease=lease)
    return lease


def wait_key_gone(member: EtcdMember) -> None:
    def gone() -> bool:
        return "kvs" not in call(member, "kv/range", key=KEY, serializable=True)

    wait_until(gone, "the lease to expire", every=0.1)


@pytest.fixture
def single(tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[EtcdMember]:
    with run_etcd(tmp_path, net=loopback_net) as cluster:
        yield cluster.members[0]


@pytest.fixture
def newcomer(tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[EtcdMember]:
    """A member that has neither been added nor started."""
    member = EtcdMember("newcomer", loopback_net.host(9), tmp_path / "newcomer")
    yield member
    EtcdCluster([member]).stop()


def test_member_without_data_panics_until_it_is_removed_and_added_again(etcd_cluster: EtcdCluster) -> None:
    leader, victim = etcd_cluster.leader(), etcd_cluster.follower()
    old_id = header(victim)["member_id"]
    call(victim, "kv/put", key=KEY)
    lose_data(victim)
    victim.start(etcd_cluster.initial_cluster, "existing")
    assert victim.running.wait_exit() != 0
    assert "panic" in victim.running.read_log()

    lose_data(victim)
    call_despite(UNHEALTHY, leader, "cluster/member/remove", ID=old_id)
    call_despite(UNHEALTHY, leader, "cluster/member/add", peerURLs=[victim.peer_url], isLearner=True)
    victim.start(etcd_cluster.initial_cluster, "existing")
    wait_until(victim.has_leader, "the new member to follow")
    assert header(victim)["member_id"] != old_id, "the same name now has another ID"


def test_member_without_data_and_with_a_fresh_token_runs_as_another_cluster(
    etcd_cluster: EtcdCluster,
) -> None:
    leader, victim = etcd_cluster.leader(), etcd_cluster.follower()
    lose_data(victim)
    victim.start(etcd_cluster.initial_cluster, "new", token="fresh")
    victim.running.wait_line("cluster ID mismatch", after=START)
    assert victim.running.running
    assert not victim.has_leader()
    call(leader, "kv/put", key=KEY)


def test_removed_member_exits_with_code_0(etcd_cluster: EtcdCluster) -> None:
    leader, victim = etcd_cluster.leader(), etcd_cluster.follower()
    call_despite(UNHEALTHY, leader, "cluster/member/remove", ID=header(victim)["member_id"])
    assert victim.running.wait_exit() == 0


def test_member_cannot_be_added_soon_after_a_reconnect(
    etcd_cluster: EtcdCluster, newcomer: EtcdMember
) -> None:
    leader, follower = etcd_cluster.leader(), etcd_cluster.follower()
    follower.running.kill()
    stopped = time.monotonic()
    etcd_cluster.restart(follower)
    call_despite(UNHEALTHY, leader, "cluster/member/add", peerURLs=[newcomer.peer_url], isLearner=True)
    assert time.monotonic() - stopped >= HEALTH_SECONDS


def test_dead_voter_of_three_must_be_removed_before_a_learner_is_added(
    etcd_cluster: EtcdCluster, newcomer: EtcdMember
) -> None:
    leader, victim = etcd_cluster.leader(), etcd_cluster.follower()
    victim_id, learner = header(victim)["member_id"], {"peerURLs": [newcomer.peer_url], "isLearner": True}
    # A first learner shows that the refusal below is not the one that follows every start.
    # It has another URL, because an ID derives from the URL and the second, and a removed ID is refused.
    other = learner | {"peerURLs": [f"http://{newcomer.host}:2381"]}
    first = call_despite(UNHEALTHY, leader, "cluster/member/add", **other)["member"]
    call(leader, "cluster/member/remove", ID=first["ID"])
    mark = mark_logs()
    victim.running.kill()
    leader.running.wait_line("peer became inactive", after=mark)
    with pytest.raises(Refused, match=UNHEALTHY):
        add_learner(leader, newcomer)
    call(leader, "cluster/member/remove", ID=victim_id)
    call_despite(UNHEALTHY, leader, "cluster/member/add", **learner)


def test_unstarted_voter_costs_a_single_member_its_quorum_and_a_learner_does_not(
    single: EtcdMember, newcomer: EtcdMember
) -> None:
    learner = add_learner(single, newcomer)
    assert "name" not in learner, "only its ID identifies a member that has not started"
    call(single, "kv/put", key=KEY)
    call(single, "cluster/member/remove", ID=learner["ID"])
    call(single, "cluster/member/add", peerURLs=[f"http://{newcomer.host}:2381"])
    wait_until(lambda: (status := single.status()) and "leader" not in status, "the leader to step down")


def test_one_learner_at_a_time_is_promoted_once_it_has_caught_up(
    single: EtcdMember, newcomer: EtcdMember
) -> None:
    learner = add_learner(single, newcomer)
    with pytest.raises(Refused, match="too many learner"):
        call(single, "cluster/member/add", peerURLs=[f"http://{newcomer.host}:2381"], isLearner=True)
    with pytest.raises(Refused, match=NOT_IN_SYNC):
        call(single, "cluster/member/promote", ID=learner["ID"])
    newcomer.start(EtcdCluster([single, newcomer]).initial_cluster, "existing")
    members = call_despite(NOT_IN_SYNC, single, "cluster/member/promote", ID=learner["ID"])["members"]
    assert [member.get("isLearner", False) for member in members] == [False, False]


def test_nospace_refuses_leases_until_it_is_disarmed(tmp_path: Path) -> None:
    # The quota counts only committed data, and by default etcd commits once every 100 ms.
    flags = ("--quota-backend-bytes", str(1 << 20), "--backend-batch-limit", "1")
    with run_etcd(tmp_path, flags=flags) as cluster:
        (member,) = cluster.members
        with pytest.raises(Refused, match=NO_SPACE):  # noqa: PT012 - any of the writes may be the last
            for _ in range(100):
                call(member, "kv/put", key=KEY, value="x" * 100_000)
        call(member, "kv/compaction", revision=header(member)["revision"], physical=True)
        call(member, "maintenance/defragment")
        member.running.kill()
        cluster.restart(member)
        with pytest.raises(Refused, match=NO_SPACE):
            put_leased_key(member)
        member_id = header(member)["member_id"]
        call(member, "maintenance/alarm", action="DEACTIVATE", memberID=member_id, alarm="NOSPACE")
        call(member, "lease/grant", TTL=LEASE_SECONDS)


def test_lease_lasts_its_ttl_and_starts_again_under_a_new_leader(etcd_cluster: EtcdCluster) -> None:
    leader, follower = etcd_cluster.leader(), etcd_cluster.follower()
    granted = time.monotonic()
    put_leased_key(leader)
    wait_key_gone(leader)
    assert time.monotonic() - granted >= LEASE_SECONDS

    granted = time.monotonic()
    put_leased_key(follower)
    leader.running.kill()
    wait_key_gone(follower)
    assert time.monotonic() - granted >= LEASE_SECONDS + ELECTION_SECONDS


def test_membership_change_cannot_be_fenced_by_a_transaction(
    single: EtcdMember, newcomer: EtcdMember
) -> None:
    """A former leader's writes fail on its lost key, but nothing ties its membership calls to that key."""
    call(single, "lease/revoke", ID=put_leased_key(single))
    revision = header(single)["revision"]
    fence = [{"key": KEY, "target": "CREATE", "result": "GREATER", "create_revision": 0}]
    assert "succeeded" not in call(single, "kv/txn", compare=fence, success=[{"request_put": {"key": KEY}}])
    add_learner(single, newcomer)
    assert header(single)["revision"] == revision, "nor can a transaction notice the change"
