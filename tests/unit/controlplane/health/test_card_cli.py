"""Parsing the card CLI's output. Anything invalid is an error, never an empty list."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.fleet.agent.process_id import identify
from controlplane.health.card_cli import (
    MAX_DRIVE_ERROR,
    MAX_DRIVE_WARNINGS,
    CardCli,
    CardCliError,
    parse_card_list,
)
from controlplane.model.nvme import CardPath
from tests.support.waiting import eventually

GOOD: dict[str, Any] = {
    "id": "xdp0",
    "serial": "L0P0",
    "nqn": "nqn.2026-01.test:L0P0",
    "uuid": "u0",
    "state": "running",
    "addresses": [{"transport": "tcp", "traddr": "::ffff:127.0.0.1", "trsvcid": "4420"}],
}


def listing(*cards: Any) -> str:
    return json.dumps({"cards": list(cards)})


def test_valid_list_is_normalized_and_sorted() -> None:
    stopped = {"id": "xdp1", "serial": " L0P1  ", "state": "stopped", "addresses": (), "uuid": None}
    first, second = parse_card_list(listing(GOOD | stopped, GOOD))
    assert (first.device, first.paths[0].traddr, first.paths[0].trsvcid) == ("xdp0", "127.0.0.1", "4420")
    assert (second.device, second.serial, second.uuid, second.state) == ("xdp1", "L0P1", "", "stopped")
    assert parse_card_list(listing()) == ()


def test_drive_warnings_are_bounded_and_printable() -> None:
    warnings = [{"drive": f"/dev/\x1b{number}", "reason": "x" * 5000} for number in range(100)]
    [card] = parse_card_list(listing(GOOD | {"drive_warnings": warnings}))
    assert len(card.drive_warnings) == MAX_DRIVE_WARNINGS
    assert (card.drive_warnings[0].drive, len(card.drive_warnings[0].reason)) == ("/dev/?0", MAX_DRIVE_ERROR)


@pytest.mark.parametrize(
    "change",
    [
        {"id": "a/b"},
        {"id": 7},
        {"id": "xdp0\n"},
        {"uuid": "\x1b"},
        {"serial": ""},
        {"serial": "L0/P0"},
        {"serial": "x" * 21},
        {"nqn": "iqn.x"},
        {"nqn": "nqn." + "x" * 300},
        {"state": "asleep"},
        {"drive_warnings": ["/dev/a"]},
        {"addresses": None},
        {"addresses": ["tcp"]},
        {"addresses": [{"transport": "fc", "traddr": "127.0.0.1", "trsvcid": "1"}]},
        {"addresses": [{"transport": "tcp", "traddr": "a host", "trsvcid": "1"}]},
        {"addresses": [{"transport": "tcp", "traddr": "127.0.0.1", "trsvcid": "0"}]},
        {"addresses": [{"transport": "tcp", "traddr": "127.0.0.1", "trsvcid": "70000"}]},
        {"addresses": [{"transport": "tcp", "traddr": "127.0.0.1", "trsvcid": "1" * 5000}]},
    ],
)
def test_one_bad_card_makes_the_whole_list_unusable(change: dict[str, Any]) -> None:
    [field] = change
    with pytest.raises(CardCliError, match=rf"cards\.1\.{field}") as refused:
        parse_card_list(listing(GOOD | {"id": "xdp1", "serial": "L0P1"}, GOOD | change))
    assert len(str(refused.value)) < 300


def test_output_cannot_turn_off_authentication() -> None:
    address = {"transport": "tcp", "traddr": "127.0.0.1", "trsvcid": 4420, "insecure_skip_verify": True}
    [card] = parse_card_list(listing(GOOD | {"addresses": [address, address]}))
    assert card.paths == (CardPath("tcp", "127.0.0.1", "4420"),)


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"cards": {}}', "[" * 5000, '{"cards": [null]}'])
def test_malformed_output_is_an_error(text: str) -> None:
    with pytest.raises(CardCliError):
        parse_card_list(text)


def test_device_listed_twice_and_too_many_cards_are_errors() -> None:
    with pytest.raises(CardCliError, match="twice"):
        parse_card_list(listing(GOOD, GOOD))
    with pytest.raises(CardCliError, match="at most 256"):
        parse_card_list(listing(*(GOOD | {"id": f"xdp{n}"} for n in range(300))))


@given(st.text())
def test_arbitrary_text_raises_only_card_cli_error(text: str) -> None:
    try:
        parse_card_list(text)
    except CardCliError:
        return


def script(directory: Path, body: str) -> str:
    path = directory / "cards"
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return str(path)


async def test_command_is_run(tmp_path: Path) -> None:
    cli = CardCli([script(tmp_path, f"echo '{listing(GOOD)}'")], 10.0)
    assert [card.serial for card in await cli.list_cards()] == ["L0P0"]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (f"echo '{listing(GOOD)}'; exit 3", "exited with code 3"),
        ("echo garbage", "Invalid JSON"),
        ("printf '\\377\\376'", "not UTF-8"),
        ("head -c 3000000 /dev/zero", "more than"),
        ("true", "Invalid JSON"),
    ],
)
async def test_failing_command_is_an_error(tmp_path: Path, body: str, expected: str) -> None:
    with pytest.raises(CardCliError, match=expected):
        await CardCli([script(tmp_path, body)], 10.0).list_cards()


async def test_missing_command_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(CardCliError, match="can't be run"):
        await CardCli([str(tmp_path / "none")], 1.0).list_cards()


async def test_hung_command_and_its_children_are_killed_at_the_deadline(tmp_path: Path) -> None:
    marker = tmp_path / "pid"
    marker.touch()
    cli = CardCli([script(tmp_path, f"sleep 300 & echo $! > {marker}; wait")], 0.5)
    async with asyncio.timeout(60):
        while not marker.read_text():  # A command that starts late is killed before it has a child.
            with pytest.raises(CardCliError, match="no answer within"):
                await cli.list_cards()
    await eventually(lambda: identify(int(marker.read_text())) is None, "its child has exited")
