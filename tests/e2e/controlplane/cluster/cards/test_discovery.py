"""Card discovery with software cards: serial checks, duplicates, forgetting, events and the slot plan."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clustercli.call import CallError
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli
from tests.support.cluster_hosts import (
    CYCLE_SECONDS,
    ClusterHost,
    card,
    cards_of,
    cli_json,
    cluster_hosts,
    get_cards,
    get_cluster,
    get_events,
    wait_cycles,
)
from tests.support.procs import START, Program, mark_logs, python_environment, python_module, wait_until
from tests.support.softcard import Card

TIMEOUT = 30.0


def listed(softcard: Card, device: str = "xdp0", **changes: Any) -> dict[str, Any]:
    """Return the card CLI entry for a software card, with `changes` applied."""
    return {
        "id": device,
        "serial": softcard.serial,
        "nqn": softcard.nqn,
        "uuid": None,
        "state": "running",
        "addresses": [
            {"transport": "tcp", "traddr": softcard.address[0], "trsvcid": str(softcard.address[1])}
        ],
        **changes,
    }


def cards_by_serial(host: ClusterHost) -> dict[str, dict[str, Any]]:
    return {entry["xdp_serial"]: entry for entry in get_cards(host)["cards"]}


def wait_check(host: ClusterHost, serial: str, check: str) -> dict[str, Any]:
    """Wait until one of the card's locations has this check result, and return it."""

    def probe() -> dict[str, Any] | None:
        places = cards_by_serial(host).get(serial, {"places": []})["places"]
        return next((place for place in places if place["check"] == check), None)

    return wait_until(probe, f"{serial} is {check}", TIMEOUT, every=0.2)


def wait_joined(host: ClusterHost, serial: str) -> None:
    """Wait until the card is verified, registered and in use."""
    wait_check(host, serial, "checked")
    wait_until(lambda: serial in cards_of(get_cluster(host)), f"{serial} is registered", every=0.2)
    wait_until(lambda: cards_by_serial(host)[serial]["places"][0]["in_use"], f"{serial} is in use", every=0.2)


def events(host: ClusterHost) -> list[dict[str, Any]]:
    return list(get_events(host)["events"])


@pytest.fixture
def card_dir(tmp_path: Path) -> Path:
    return tmp_path / "cards"


@pytest.fixture
def host(tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[ClusterHost]:
    """A one-host cluster with no cards, which registers only verified cards."""
    with cluster_hosts(tmp_path / "hosts", loopback_net, 1, AWC_CARD_CHECK_SECONDS="3600") as (host,):
        host.set_cards()
        cli_json(host, "create_cluster", "--name", "kv-cache")
        yield host


def restart(host: ClusterHost, **settings: str) -> None:
    host.running.stop()
    host.configure(**settings)
    host.start()
    wait_until(lambda: responds(host), "the cluster responds again", TIMEOUT, every=0.2)


def responds(host: ClusterHost) -> bool:
    try:
        return bool(get_cluster(host))
    except CallError:
        return False


def test_wrong_serial_is_reported_once_with_the_remedy_and_never_registered(
    host: ClusterHost, loopback_net: LoopbackNet, card_dir: Path
) -> None:
    with Card(card_dir, loopback_net.host(11), serial="L0P0") as softcard:
        host.set_cards(listed(softcard, serial="HW-4711"))
        place = wait_check(host, "HW-4711", "mismatch")
        assert "AWC_XDP_SERIALS=xdp0:L0P0" in place["check_text"]
        assert not place["in_use"]
        assert cards_by_serial(host)["HW-4711"]["join_seq"] == 0
        assert cards_of(get_cluster(host)) == {}
        (problem,) = wait_until(lambda: get_cluster(host)["card_problems"], "the problem is shown")
        assert problem.startswith("host-1 xdp0 (HW-4711): mismatch")
        wait_cycles([host], 6)
        # A slow check is first reported as being in progress.
        states = [event["state"] for event in host.running.events("card check")]
        assert states in (["mismatch"], ["unchecked", "mismatch"])
        alarms = wait_until(
            lambda: [e for e in events(host) if e["kind"] == "alarm"], "the alarm is recorded"
        )
        assert [alarm["subject"] for alarm in alarms] == ["HW-4711"]

        restart(host, AWC_CARD_CHECK_SECONDS="3600", AWC_XDP_SERIALS="xdp0:L0P0")
        wait_joined(host, "L0P0")
        cards = cards_by_serial(host)
        assert list(cards) == ["L0P0"]
        assert (cards["L0P0"]["join_seq"], cards["L0P0"]["places"][0]["in_use"]) == (1, True)
        assert cards_of(get_cluster(host))["L0P0"]["slot"] == cards["L0P0"]["slot"] >= 0


def test_unresponsive_card_is_registered_once_it_responds(
    host: ClusterHost, loopback_net: LoopbackNet, card_dir: Path
) -> None:
    with Card(card_dir, loopback_net.host(11), serial="L0P0") as softcard:
        listing = listed(softcard)
        softcard.suspend()
        try:
            host.set_cards(listing)
            wait_check(host, "L0P0", "unchecked")
            assert cards_of(get_cluster(host)) == {}
        finally:
            softcard.resume()
        wait_joined(host, "L0P0")
        assert cards_of(get_cluster(host))["L0P0"]["state"] == "running"


def test_unresponsive_card_is_registered_after_the_grace_period(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    with cluster_hosts(tmp_path, loopback_net, 1, AWC_CARD_CHECK_SECONDS="1") as (host,):
        cli_json(host, "create_cluster", "--name", "kv-cache")
        wait_until(lambda: cards_of(get_cluster(host)), "the card is registered", TIMEOUT, every=0.2)
        host.running.wait_event(
            "card check", after=START, where=lambda event: "in progress" not in event["reason"]
        )
        place = wait_check(host, "L0P1", "unchecked")
        assert "serial not verified" in place["check_text"]
        assert place["in_use"]


def test_second_serial_for_an_nqn_is_a_duplicate_until_the_first_is_forgotten(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    with cluster_hosts(tmp_path, loopback_net, 1) as (host,):
        host.set_cards(card(0) | {"serial": "WRONG"})
        cli_json(host, "create_cluster", "--name", "kv-cache")
        wait_until(lambda: "WRONG" in cards_of(get_cluster(host)), "WRONG is registered", TIMEOUT, every=0.2)
        slot = cards_by_serial(host)["WRONG"]["slot"]
        host.set_cards(card(0))
        place = wait_check(host, "L0P0", "duplicate")
        assert "clustercli cards forget WRONG" in place["check_text"]
        assert list(cards_of(get_cluster(host))) == ["WRONG"]

        refused = run_cli("--host", host.api, "cards", "forget", "WRONG")
        assert refused.returncode == 1
        assert "--even-if-listed" in refused.stderr
        unknown = run_cli("--host", host.api, "cards", "forget", "NOBODY")
        assert unknown.returncode == 1
        assert "its cards are WRONG" in unknown.stderr

        response = cli_json(host, "cards", "forget", "WRONG", "--even-if-listed")
        assert (response["freed_slot"], response["moved_serials"]) == (slot, [])
        wait_until(lambda: list(cards_of(get_cluster(host))) == ["L0P0"], "L0P0 joins", TIMEOUT, every=0.2)
        assert cards_by_serial(host)["L0P0"]["join_seq"] == 1
        expected = "was forgotten by an administrator"
        wait_until(
            lambda: [e for e in events(host) if e["subject"] == "WRONG" and expected in e["text"]], expected
        )


@pytest.mark.parametrize("one_card", [True, False])
def test_same_serial_on_two_hosts_is_one_card_only_if_namespaces_match(
    tmp_path: Path, loopback_net: LoopbackNet, one_card: bool
) -> None:
    uuids = [f"11111111-2222-3333-4444-{last:012d}" for last in (1, 1 if one_card else 2)]
    settings: dict[str, Any] = {"AWC_CARD_CHECK_SECONDS": "3600"}
    with (
        Card(tmp_path / "a", loopback_net.host(11), serial="L0P0", extra=("--uuid", uuids[0])) as first_card,
        Card(tmp_path / "b", loopback_net.host(12), serial="L0P0", extra=("--uuid", uuids[1])) as second_card,
        cluster_hosts(tmp_path / "hosts", loopback_net, 2, **settings) as (first, second),
    ):
        # Each serial check outlasts a discovery cycle, which must not write the card in the meantime. A check
        # sends at least two Identify commands.
        for softcard in (first_card, second_card):
            softcard.fault("identify", "delay", f"ms={round(CYCLE_SECONDS * 1000)}")
        first.set_cards(listed(first_card))
        second.set_cards()
        cli_json(first, "create_cluster", "--name", "kv-cache")
        wait_check(first, "L0P0", "checked")
        cli_json(second, "add_node", "-n", first.api)
        second.set_cards(listed(second_card, device="xdp7"))
        wanted = "checked" if one_card else "duplicate"

        def places() -> dict[str, dict[str, Any]]:
            return {place["host"]: place for place in cards_by_serial(first)["L0P0"]["places"]}

        wait_until(lambda: places().get("host-2", {}).get("check") == wanted, wanted, TIMEOUT, every=0.2)
        wait_until(lambda: places()["host-2"]["in_use"] == one_card, "in_use is updated", every=0.2)
        assert places()["host-1"]["in_use"]
        assert [entry["xdp_serial"] for entry in get_cards(second)["cards"]] == ["L0P0"]
        if not one_card:
            assert "also that of host-1 xdp0" in places()["host-2"]["check_text"]


def test_plan_events_and_watch(host: ClusterHost, loopback_net: LoopbackNet, card_dir: Path) -> None:
    with Card(card_dir, loopback_net.host(11), serial="L0P0") as softcard:
        follower = Program(
            python_module("clustercli", "--host", host.api, "--output", "json", "events", "--follow"),
            env=python_environment(),
            name="follower",
        )
        try:
            mark = mark_logs()
            host.set_cards(listed(softcard))
            wait_joined(host, "L0P0")
            plan = cli_json(host, "plan")
            assert plan["fingerprint"] == get_cluster(host)["fingerprint"]
            (slot,) = plan["slots"]
            assert (slot["xdp_serial"], slot["host"], slot["routable"]) == ("L0P0", "host-1", True)
            assert cli_json(host, "plan", "--num-dbs", "64")["fingerprint"] != plan["fingerprint"]
            follower.wait_line("joined as xdp0 of host-1", after=mark)
        finally:
            follower.stop()
        numbers = [event["number"] for event in events(host)]
        assert numbers == sorted(set(numbers))
        wait_until(lambda: {"leader", "card"} <= {event["kind"] for event in events(host)}, "both kinds")
        assert len(cli_json(host, "events", "--limit", "1")["events"]) == 1
        watched = Program(
            python_module(
                "clustercli",
                "--host",
                host.api,
                "--output",
                "json",
                "cards",
                "--watch",
                "--every",
                "0.2",
            ),
            env=python_environment(),
            name="watched",
        )
        try:
            wait_until(lambda: watched.tail().count('"cards"') >= 2, "two updates", TIMEOUT)
        finally:
            os.kill(watched.pid, signal.SIGINT)
            assert watched.wait_exit() == 0
