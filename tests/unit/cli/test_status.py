"""The document and the screen of `akv status`, from the responses of a server or a cluster host."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
from google.protobuf.message import Message

from akv.cli.status.report import fetch_status
from akv.cli.status.screen import status_text
from akv.v1 import cache_pb2
from akv.v1 import cluster_pb2 as pb
from clustercli.call import EXIT_FAILED, CallError
from clustercli.render.health import status_document
from clustercli.session import Output, Session
from clustercli.target import Target

TIB = 1 << 40


@dataclass(frozen=True)
class Recorded(Session):
    """Answers each call with the last response of its type, and fails the other calls."""

    responses: tuple[Message, ...]

    def call(self, action: str | None, request: Message, seconds: float = 0) -> Any:
        wanted = request.DESCRIPTOR.name.replace("Request", "Response")
        for response in reversed(self.responses):
            if response.DESCRIPTOR.name == wanted:
                return response
        raise CallError("no quorum", EXIT_FAILED)


def status(*responses: Message) -> tuple[str, str]:
    document = fetch_status(Recorded(Target("unix:/server.sock"), Output.TABLE, None, responses))
    return document["health"], status_text(document)


def full_cache(cards: int = 1, sick: int = 0) -> list[Message]:
    listed = pb.ListCardsResponse()
    usage = pb.GetCardUsageResponse()
    for number in range(cards):
        serial = f"CARD{number}"
        listed.cards.add(xdp_serial=serial).places.add(in_use=True, health_xdp=int(number >= cards - sick))
        eviction = pb.CardEviction(idle_seconds=3 * 3600)
        usage.cards.add(xdp_serial=serial, capacity_bytes=TIB, used_bytes=TIB, eviction=eviction)
    series = cache_pb2.TrafficSeries(
        total=cache_pb2.TrafficTotals(hit_ratio=0.8, restored_tokens=1234567),
        current=cache_pb2.TrafficRates(hit_ratio=0.9, mean_read_seconds=0.007, mean_read_bytes=32 << 20),
    )
    engines = cache_pb2.EngineGroup(models=["llama"], engines=2)
    traffic = cache_pb2.GetTrafficResponse(cluster=series, engine_groups=[engines])
    return [pb.ListAlarmsResponse(), pb.CheckHostResponse(host="gpu-1"), listed, usage, traffic]


def test_full_cache_is_healthy() -> None:
    health, screen = status(*full_cache())
    assert health == "healthy"
    for text in ("(100%)", "3 h idle", "80.0%", "90.0%", "1,234,567", "32 MiB in 7 ms", "2 (llama)"):
        assert text in screen


def test_space_counts_the_full_cards_that_serve() -> None:
    responses = full_cache(cards=3, sick=1)
    [usage] = (response for response in responses if isinstance(response, pb.GetCardUsageResponse))
    usage.cards[0].full = usage.cards[2].full = True
    assert "2 TiB used (100%), 1 of 2 cards full\n" in status(*responses)[1]
    usage.cards[1].full = True
    assert "2 TiB used (100%), full\n" in status(*responses)[1]


def test_space_leaves_out_a_card_that_does_not_report() -> None:
    responses = full_cache(cards=3)
    [usage] = (response for response in responses if isinstance(response, pb.GetCardUsageResponse))
    usage.cards[0].error = "no answer"
    assert "Space:      2 TiB of 2 TiB used on 2 of 3 cards (100%)" in status(*responses)[1]


@pytest.mark.parametrize(("sick", "expected"), [(1, "degraded"), (64, "critical")])
def test_many_cards_fit_one_screen_with_the_sick_cards_first(sick: int, expected: str) -> None:
    health, screen = status(*full_cache(64, sick))
    assert health == expected
    assert f"CARD{64 - sick}: NOT SERVING" in screen
    assert len(screen.splitlines()) < 24


@pytest.mark.parametrize(("result", "expected"), [("warning", "healthy"), ("failed", "degraded")])
def test_only_a_failed_check_changes_the_health(result: str, expected: str) -> None:
    check = pb.HostCheck(name="socket", result=result, text="the cause", remedy="the fix")
    health, screen = status(*full_cache(), pb.CheckHostResponse(checks=[check]))
    assert health == expected
    assert "the cause\n  Fix: the fix" in screen


def test_screen_says_whether_local_reads_and_writes_are_in_use() -> None:
    reads = pb.HostCheck(name="local-reads", result="warning", text="off", remedy="use direct I/O")
    writes = pb.HostCheck(name="local-writes", result="ok", text="on, for 1 GiB of 2 GiB")
    _, screen = status(*full_cache(), pb.CheckHostResponse(checks=[reads, writes]))
    assert "Local writes: on, for 1 GiB of 2 GiB\n\nNOTE local-reads: off" in screen


def test_reads_from_peers_are_shown_only_on_a_server_with_peers() -> None:
    *others, traffic = full_cache()
    assert isinstance(traffic, cache_pb2.GetTrafficResponse)
    assert "From peers" not in status(*others, traffic)[1]
    traffic.from_peers.SetInParent()
    assert "From peers: 0 B\n" in status(*others, traffic)[1]

    sources = [cache_pb2.PeerSource(host="gpu", address=f"192.0.2.{n}", read_bytes=TIB) for n in range(10)]
    traffic.from_peers.CopyFrom(cache_pb2.PeerReads(read_bytes=10 * TIB, share=0.25, sources=sources))
    screen = status(*others, traffic)[1]
    assert "From peers: 10 TiB (25.0% of all read)\n  gpu (192.0.2.0): 1 TiB\n" in screen
    assert "2 more" in screen


TIER = cache_pb2.ConnectedGateway(memory_tier=cache_pb2.MemoryTier(size_bytes=2 * TIB, used_bytes=TIB))
BACKLOG = cache_pb2.ConnectedGateway(
    memory_tier=cache_pb2.MemoryTier(size_bytes=2 * TIB, used_bytes=TIB, backlog_bytes=TIB // 2)
)
NO_TIER = cache_pb2.ConnectedGateway(memory_tier=cache_pb2.MemoryTier(off_reason="the reason"))


@pytest.mark.parametrize(
    ("gateways", "expected"),
    [
        ([TIER], "1 TiB of 2 TiB used"),
        ([BACKLOG, BACKLOG], "2 TiB of 4 TiB used (1 TiB waiting for a drive), on 2 gateways"),
        ([NO_TIER], "off: the reason"),
        ([TIER, TIER], "2 TiB of 4 TiB used, on 2 gateways"),
        ([TIER, NO_TIER], "1 TiB of 2 TiB used; off on 1 of 2 gateways: the reason"),
        ([cache_pb2.ConnectedGateway(memory_tier=TIER.memory_tier, late=True)], "unknown"),
        ([cache_pb2.ConnectedGateway()], "unknown"),
    ],
)
def test_screen_shows_the_memory_tier(gateways: list[cache_pb2.ConnectedGateway], expected: str) -> None:
    *others, traffic = full_cache()
    assert isinstance(traffic, cache_pb2.GetTrafficResponse)
    traffic.gateways.extend(gateways)
    health, screen = status(*others, traffic)
    assert health == "healthy"
    assert f"Memory:     {expected}\n" in screen


@pytest.mark.parametrize(
    ("places", "alarm", "state", "serving"),
    [
        ([], "", "missing", False),
        ([pb.CardPlace(check="mismatch")], "", "mismatch", False),
        ([pb.CardPlace(in_use=True, state="stopped")], "", "stopped", False),
        ([pb.CardPlace(in_use=True, state="disabled")], "", "disabled", False),
        ([pb.CardPlace(in_use=True, state="running", health_xdp=1)], "card-slow", "sick", False),
        ([pb.CardPlace(in_use=True, state="running", health_xdp=2)], "", "unknown", True),
        ([pb.CardPlace(in_use=True, state="running")], "card-unreachable", "unreachable", True),
        ([pb.CardPlace(in_use=True, reason="slow")], "", "slow", True),
        ([pb.CardPlace(check="duplicate"), pb.CardPlace(in_use=True)], "identity-conflict", "healthy", True),
    ],
)
def test_state_of_a_card(places: list[pb.CardPlace], alarm: str, state: str, serving: bool) -> None:
    listed = pb.ListCardsResponse()
    listed.cards.add(xdp_serial="GOOD").places.add(in_use=True)
    listed.cards.add(xdp_serial="CARD", places=places)
    alarms = pb.ListAlarmsResponse(alarms=[pb.Alarm(name=alarm, subject="CARD")] if alarm else [])
    document = status_document({"alarms": alarms, "cards": listed}, [])
    card = document["cards"][-1 if state == "healthy" else 0]
    assert (card["serial"], card["state"], card["serving"]) == ("CARD", state, serving)
    assert document["health"] == "degraded"
    assert (f"NOTE The state of card CARD is {state}" in status_text(document)) == (not alarm)


def test_cards_of_a_cluster_without_a_leader_show_their_age() -> None:
    _, screen = status(*full_cache(), pb.ListAlarmsResponse(stale=True, age_seconds=75))
    assert "STALE (75 s old): the cluster's records are not being updated\nCard CARD0" in screen


def test_starting_server_is_not_critical() -> None:
    alarms = pb.ListAlarmsResponse(alarms=[pb.Alarm(name="starting", severity="warning", subject="gpu-1")])
    health, screen = status(*full_cache(1, sick=1), alarms)
    assert health == "starting"
    assert "STARTING gpu-1" in screen


def test_unknown_is_not_healthy() -> None:
    health, screen = status(pb.ListAlarmsResponse())
    assert health == "degraded"
    assert "unknown" in screen
    assert screen.count("no quorum") == 1


@pytest.mark.parametrize(
    ("kv_bytes", "memory_bytes", "restored_tokens", "has_note"),
    [
        (TIB // 2, 0, 0, False),
        (2 * TIB, 0, 1000, True),
        (2 * TIB, 3 * TIB, 0, True),
        (2 * TIB, 3 * TIB, 1000, False),
    ],
    ids=["large drives", "small drives", "large memory tier", "useful memory tier"],
)
def test_small_cache_is_noted_unless_the_memory_tier_makes_it_useful(
    kv_bytes: int, memory_bytes: int, restored_tokens: int, has_note: bool
) -> None:
    *others, traffic = full_cache()
    assert isinstance(traffic, cache_pb2.GetTrafficResponse)
    traffic.engine_groups[0].state.kv_bytes = kv_bytes
    traffic.gateways.add().memory_tier.size_bytes = memory_bytes
    traffic.cluster.total.restored_tokens = restored_tokens
    health, screen = status(*others, traffic)
    assert health == "healthy"
    assert ("NOTE small-cache: the cache's drives (1 TiB)" in screen) == has_note
    assert ("Nothing needs attention" in screen) != has_note
