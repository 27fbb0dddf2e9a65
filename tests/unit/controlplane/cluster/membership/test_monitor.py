"""Status probes, and the planner's view of their results."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from akv.etcd import etcd_pb2 as pb
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.membership import monitor
from controlplane.cluster.membership.monitor import DOWN_SECONDS, QuorumMonitor, QuorumState
from controlplane.cluster.membership.view import MemberState, member_views
from controlplane.etcd.errors import StoreError, StoreUnavailable
from controlplane.etcd.membership import Member
from tests.support.dns import FakeDns
from tests.support.manual_clock import ManualClock

Response = pb.StatusResponse | StoreError
TIMEOUT = StoreUnavailable("timeout")
MEMBERS = tuple(Member(n, f"h{n}", (f"http://h{n}:2380",), (f"http://h{n}:2379",), False) for n in (1, 2, 3))


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch, dns: FakeDns) -> None:
    dns.records = {f"h{n}": [f"192.0.2.{n}"] for n in (1, 2, 3)}
    monkeypatch.setattr(monitor, "RESOLVE_SECONDS", 60.0)
    monkeypatch.setattr(monitor, "RETRY_SECONDS", 0.0)


class ScriptedMembers:
    """Gives each member's responses in turn and repeats the last. A failure takes half a second."""

    def __init__(self, **responses: list[Response]) -> None:
        self.responses = responses
        self.clock = ManualClock()
        connection: Any = SimpleNamespace(client=self)
        self.monitor = QuorumMonitor(connection, self.clock)

    async def call_member(self, endpoint: str, *_: Any) -> pb.StatusResponse:
        name = endpoint.removeprefix("http://").partition(":")[0]
        script = self.responses[name]  # like the real client, KeyError if unknown
        response = script.pop(0) if len(script) > 1 else script[0]
        if response != status(int(name[1])):
            self.clock.now += 0.5
        if isinstance(response, StoreError):
            raise response
        return response


def status(number: int, *, leader: int = 1, applied: int = 100, raft: int = 100) -> pb.StatusResponse:
    header = pb.ResponseHeader(member_id=number, cluster_id=9)
    return pb.StatusResponse(header=header, leader=leader, raft_index=raft, raft_applied_index=applied)


@pytest.mark.parametrize("miss", [TIMEOUT, status(2, leader=0)], ids=["timeout", "election"])
@pytest.mark.parametrize(("misses", "tolerated"), [(1, 1), (4, 1), (7, 0)])
async def test_member_counts_as_failed_only_after_lasting_silence(
    miss: Response, misses: int, tolerated: int
) -> None:
    members = ScriptedMembers(h1=[status(1)], h2=[*[miss] * misses, status(2)], h3=[status(3)])
    state = QuorumState(None, MEMBERS, await members.monitor.probe_all(MEMBERS))
    assert state.tolerated_failures == tolerated


async def test_member_known_to_be_down_is_probed_once_until_it_responds() -> None:
    members = ScriptedMembers(h2=[TIMEOUT])
    await members.monitor.probe(MEMBERS[1])
    members.responses["h2"] = [TIMEOUT, status(2), TIMEOUT, status(2)]
    probes = [await members.monitor.probe(MEMBERS[1]) for _ in range(3)]
    assert [probe.responsive for probe in probes] == [False, True, True]


@pytest.mark.parametrize(
    ("response", "state"),
    [
        (TIMEOUT, MemberState.UNREACHABLE),
        (status(7), MemberState.FOREIGN),
        (status(2, leader=0), MemberState.NO_LEADER),
        (StoreUnavailable("h2: etcdserver: no leader"), MemberState.NO_LEADER),
    ],
)
async def test_failed_foreign_or_leaderless_member_is_unresponsive(
    response: Response, state: MemberState
) -> None:
    members = ScriptedMembers(h2=[response])
    started_at = members.clock.now
    probe = await members.monitor.probe(MEMBERS[1])
    assert (probe.state, probe.responsive) == (state, False)
    assert members.clock.now - started_at == DOWN_SECONDS


async def test_probe_is_inconclusive_only_if_the_member_is_silent_and_unresolved(dns: FakeDns) -> None:
    dns.records.clear()
    probes = await ScriptedMembers(h1=[status(1)], h2=[TIMEOUT]).monitor.probe_all(MEMBERS[:2])
    assert [probe.state for probe in probes.values()] == [MemberState.STARTED, MemberState.UNRESOLVED]
    assert [probe.conclusive for probe in probes.values()] == [True, False]


async def test_members_are_probed_while_the_read_is_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    members = ScriptedMembers(h1=[status(1)], h2=[TIMEOUT], h3=[TIMEOUT])
    members.monitor._members, started_at = MEMBERS, members.clock.now

    async def read(_: Membership) -> None:
        for _turn in range(10):
            await asyncio.sleep(0)
        assert members.clock.now > started_at, "a probe has failed meanwhile"
        raise TIMEOUT

    monkeypatch.setattr(members.monitor, "read", read)
    state = await members.monitor.observe(Membership("member", "h1", "", "uuid", "kv", ""))
    assert (state.error, state.live_members) == ("timeout", [MEMBERS[0]])


async def test_member_that_never_started_is_not_called() -> None:
    nameless = Member(5, "", (), (), True)
    probes = await ScriptedMembers().monitor.probe_all((nameless,))
    assert probes[5].state is MemberState.NOT_STARTED
    (view,) = member_views([nameless], probes, {})
    assert (view.peer_url, view.responsive, view.started) == ("", False, False)


@pytest.mark.parametrize(("applied", "caught_up"), [(90, True), (89, False), (0, False), (100, True)])
async def test_member_is_caught_up_at_90_percent(applied: int, caught_up: bool) -> None:
    """Its applied index is compared with the highest Raft index of any member."""
    members = ScriptedMembers(
        h1=[status(1, applied=10)], h2=[status(2, applied=5, raft=10)], h3=[status(3, applied=applied)]
    )
    views = member_views(MEMBERS, await members.monitor.probe_all(MEMBERS), {})
    assert views[2].caught_up is caught_up
