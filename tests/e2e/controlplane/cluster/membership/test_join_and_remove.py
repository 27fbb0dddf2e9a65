"""Growing and shrinking a cluster with create_cluster, add_node and remove_node."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial

import pytest

from clustercli.call import CallError
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli
from tests.support.cluster_hosts import (
    ClusterHost,
    cards_of,
    cli_json,
    cluster_hosts,
    get_cluster,
    get_members,
    wait_cycles,
    wait_leader,
    wait_quorum,
    wait_voters,
)
from tests.support.procs import Program, mark_logs, python_module, wait_until


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ClusterHost]]:
    """Three started hosts; the tests of this module build on each other in order."""
    directory = tmp_path_factory.mktemp("grow")
    with cluster_hosts(directory, LoopbackNet.pick(), 3, AWC_EVEN_VOTERS_SECONDS="3") as hosts:
        yield hosts


def roles(host: ClusterHost) -> dict[str, str]:
    return {m["host"]: "learner" if m["learner"] else "voter" for m in get_members(host)["members"]}


def has_cards(host: ClusterHost, *serials: str) -> bool:
    try:
        return set(serials) == set(cards_of(get_cluster(host)))
    except CallError:
        return False


def leader_name(host: ClusterHost) -> str:
    """Return the leader's name, or an empty string if the call fails."""
    try:
        return str(get_cluster(host)["leader"])
    except CallError:
        return ""


def test_commands_fail_outside_a_cluster(hosts: list[ClusterHost]) -> None:
    for command in (["get_cluster"], ["get_members"], ["remove_node", "-n", "host-2"]):
        outcome = run_cli("--host", hosts[0].api, *command)
        assert outcome.returncode == 1
        assert "not in a cluster" in outcome.stderr
    outcome = run_cli("--host", hosts[1].api, "add_node", "-n", hosts[0].api)
    assert outcome.returncode == 1
    assert "not in a cluster" in outcome.stderr


def test_single_host_cluster_tolerates_no_failure(hosts: list[ClusterHost]) -> None:
    cli_json(hosts[0], "create_cluster", "--name", "kv-cache")
    assert get_cluster(hosts[0])["etcd_quorum"] == {"members": 1, "tolerated_failures": 0}
    wait_until(lambda: has_cards(hosts[0], "L0P1"), "its card")
    refused = run_cli("--host", hosts[0].api, "remove_node", "-n", "host-1")
    assert refused.returncode == 1
    assert "last host" in refused.stderr


def test_second_host_stays_a_learner(hosts: list[ClusterHost]) -> None:
    cli_json(hosts[1], "add_node", "-n", hosts[0].api)
    wait_until(lambda: has_cards(hosts[1], "L0P1", "L0P2"), "both cards")
    wait_cycles(hosts, 5)
    assert roles(hosts[0]) == {"host-1": "voter", "host-2": "learner"}
    document = get_cluster(hosts[1])
    assert document["etcd_quorum"] == {"members": 1, "tolerated_failures": 0}
    assert document["etcd_learners"] == 1


def test_join_survives_a_killed_joiner(hosts: list[ClusterHost]) -> None:
    joiner = hosts[2]
    # Break etcd, so that the service is killed after the join is accepted but before the member runs.
    wrapper = joiner.directory / "etcd-fast"
    good = wrapper.read_text()
    wrapper.write_text(good.replace("exec ", 'case "$*" in *--data-dir*) exit 1;; esac; exec '))
    with Program(python_module("clustercli", "--host", joiner.api, "add_node", "-n", hosts[0].api)) as cli:
        wait_until(joiner.member_file.exists, "the join is accepted", 30.0)
        assert json.loads(joiner.member_file.read_text())["phase"] == "joining"
        joiner.running.kill()
        assert cli.wait_exit() == 3
    wrapper.write_text(good)
    joiner.start()
    wait_voters(hosts[0], 3)
    assert set(roles(hosts[0]).values()) == {"voter"}
    wait_until(lambda: has_cards(joiner, "L0P1", "L0P2", "L0P3"), "all cards")
    wait_quorum(joiner, 3)


def test_duplicate_host_name_is_rejected(
    hosts: list[ClusterHost], tmp_path_factory: pytest.TempPathFactory
) -> None:
    members = get_members(hosts[0])
    outsider = ClusterHost("host-2", hosts[0].address[:-1] + "9", tmp_path_factory.mktemp("outsider"))
    outsider.set_cards()
    outsider.configure()
    outsider.start()
    try:
        outcome = run_cli("--host", outsider.api, "add_node", "-n", hosts[0].api)
        assert outcome.returncode == 1
        assert "choose another AWC_HOST" in outcome.stderr
    finally:
        outsider.stop()
    assert get_members(hosts[0])["members"] == members["members"]


def test_remove_node_with_forget_cards(hosts: list[ClusterHost]) -> None:
    leaving = hosts[2]
    slots = {serial: card["slot"] for serial, card in cards_of(get_cluster(hosts[0])).items()}
    mark = mark_logs()
    response = cli_json(hosts[0], "remove_node", "-n", leaving.name, "--forget-cards")
    assert response == {"host": "host-3", "forgotten_serials": ["L0P3"]}
    leaving.running.wait_event("host left the cluster", after=mark)
    document = get_cluster(hosts[0])
    assert [host["enabled"] for host in document["hosts"]] == [1, 1, 0]
    assert set(cards_of(document)) == {"L0P1", "L0P2"}
    assert {serial: card["slot"] for serial, card in cards_of(document).items()}.items() <= slots.items()
    wait_until(lambda: "host-3" not in roles(hosts[0]), "its member is removed")
    wait_until(lambda: not leaving.member_file.exists(), "member.json is deleted")

    repeated = run_cli("--host", hosts[0].api, "remove_node", "-n", leaving.name, "--forget-cards")
    assert "it has no cards left to forget" in repeated.stdout


def test_add_node_on_a_removed_host_joins_it_again(hosts: list[ClusterHost]) -> None:
    cli_json(hosts[2], "add_node", "-n", hosts[1].api)
    wait_voters(hosts[0], 3)
    wait_until(lambda: has_cards(hosts[2], "L0P1", "L0P2", "L0P3"), "all cards")
    assert (hosts[2].data_dir / "member.previous").is_dir(), "the old data is archived"


def test_leader_can_remove_itself(hosts: list[ClusterHost]) -> None:
    leader = wait_leader(hosts)
    other = next(host for host in hosts if host is not leader)
    assert cli_json(leader, "remove_node", "-n", leader.name)["forgotten_serials"] == []
    wait_until(lambda: leader_name(other) not in {"", leader.name}, "another host is leader", 60.0)
    wait_until(lambda: not leader.member_file.exists(), "the host has noticed its removal", 30.0)
    cli_json(leader, "add_node", "-n", other.api)
    wait_voters(other, 3)


def test_two_remaining_hosts_become_one_voter_and_one_learner(hosts: list[ClusterHost]) -> None:
    wait_voters(hosts[0], 3)
    cli_json(hosts[0], "remove_node", "-n", hosts[2].name)
    wait_until(partial(_has_learner, hosts[0]), "one of them is a learner", 60.0)
    wait_voters(hosts[0], 1)
    for host in hosts[:2]:
        wait_until(partial(_has_single_voter, host), f"{host.name} reports one voter", 30.0)


def _has_learner(host: ClusterHost) -> bool:
    try:
        return sorted(roles(host).values()) == ["learner", "voter"]
    except CallError:
        return False


def _has_single_voter(host: ClusterHost) -> bool:
    try:
        return bool(get_cluster(host)["etcd_quorum"] == {"members": 1, "tolerated_failures": 0})
    except CallError:
        return False


def test_removed_host_can_rejoin_under_another_name(hosts: list[ClusterHost]) -> None:
    first, machine = hosts[0], hosts[2]
    wait_until(lambda: not machine.member_file.exists(), "the host has noticed its removal", 30.0)
    machine.running.stop()
    machine.configure(AWC_HOST="host-9")
    machine.start()
    cli_json(machine, "add_node", "-n", first.api)
    wait_voters(first, 3)
    assert set(roles(first)) == {"host-1", "host-2", "host-9"}
    assert cli_json(first, "remove_node", "-n", "host-3")["forgotten_serials"] == []
    assert set(roles(first)) == {"host-1", "host-2", "host-9"}, "removing the old name has no effect"


def test_learner_takes_over_when_the_only_voter_is_removed(hosts: list[ClusterHost]) -> None:
    cli_json(hosts[0], "remove_node", "-n", "host-9", "--forget-cards")
    wait_until(partial(_has_learner, hosts[0]), "one of them is a learner", 60.0)
    wait_voters(hosts[0], 1)
    survivor, voter = sorted(hosts[:2], key=lambda host: roles(hosts[0])[host.name])

    def remove() -> bool:
        """The request is refused until both hosts have reported that they reach each other."""
        return run_cli("--host", survivor.api, "remove_node", "-n", voter.name).returncode == 0

    wait_until(remove, "the voter is removed", 60.0, every=0.5)
    wait_until(partial(_has_single_voter, survivor), "the survivor has a quorum", 30.0)
    assert roles(survivor) == {survivor.name: "voter"}
    wait_until(lambda: not voter.member_file.exists(), "the host has noticed its removal", 30.0)
