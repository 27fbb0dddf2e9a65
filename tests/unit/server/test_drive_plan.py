"""The cards that listed drives form. A drive is a letter, and a card is a word."""

from __future__ import annotations

import itertools
import string
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.server.drives.plan import CardSpec, Drive, Label, plan_cards


def drive(name: str, capacity: int = 100, *, direct: bool = True) -> Drive:
    return Drive(Path(name), ord(name), capacity, direct)


def cards_of(words: str) -> list[CardSpec]:
    return [CardSpec(f"S{n}", n, tuple(map(drive, word))) for n, word in enumerate(words.split())]


def labels_of(cards: Sequence[CardSpec], readable: str) -> dict[int, Label]:
    return {
        d.id: Label(card.serial, 5, len(card.drives))
        for card in cards
        for d in card.drives
        if d.path.name in readable
    }


def plan(names: str, labels: Mapping[int, Label], previous: Sequence[CardSpec], width: int) -> list[CardSpec]:
    serials = (f"S{number}" for number in itertools.count(len(previous)))
    return plan_cards(list(map(drive, names)), labels, previous, width, serials)


@pytest.mark.parametrize(
    ("before", "listed", "width", "after"),
    [
        ("", "abcdefgh", 8, "abcdefgh"),
        ("", "abcdefghi", 8, "abcde fghi"),
        ("", "abcdefg", 3, "abc de fg"),
        ("abcdefg", "abcdefgh", 8, "abcdefgh"),
        ("abcdefg h", "abcdefgh", 8, "abcdefgh"),
        ("abcdefgh", "abcXefgh", 8, "abcXefgh"),
        ("abcdefgh", "AaBbCcDdEeFfGgHh", 8, "abcdefgh ABCDEFGH"),
        ("abcdefgh", "abcdefghi", 8, "abcde fghi"),
        ("abcde fghi", "abcdfghiX", 8, "abcdX fghi"),
        ("abcd efgh", "abcefgh", 4, "abc efgh"),
        ("a b c", "acX", 1, "a X c"),
        ("ab cd", "WXYZ", 2, "WX YZ"),
    ],
)
def test_cards_keep_their_serials_and_numbers(before: str, listed: str, width: int, after: str) -> None:
    previous = cards_of(before)
    assert plan(listed, labels_of(previous, listed), previous, width) == cards_of(after)


def test_drives_of_another_size_or_without_direct_io_form_other_cards() -> None:
    drives = [
        drive("a", 50),
        drive("b"),
        drive("c", 91),
        drive("d", 89),
        drive("e", 50),
        drive("f", direct=False),
    ]
    cards = plan_cards(drives, {}, [], 8, iter("0123"))
    assert {"".join(d.path.name for d in card.drives) for card in cards} == {"ae", "bc", "d", "f"}


def test_labels_alone_keep_the_cards_whole() -> None:
    cards = cards_of("ac bd")
    assert plan("abcd", labels_of(cards, "abcd"), [], 2) == cards


def test_part_of_another_servers_card_gets_a_new_serial() -> None:
    assert plan("a", {ord("a"): Label("OTHER", 5, 2)}, [], 8) == cards_of("a")


def test_outdated_label_does_not_break_up_its_former_card() -> None:
    previous = cards_of("ab c")
    labels = labels_of(previous, "abc") | {ord("X"): Label("S0", 4, 3)}
    assert plan("Xabc", labels, previous, 2) == cards_of("ab Xc")


NAMES = st.lists(st.sampled_from(string.ascii_lowercase), min_size=1, unique=True).map("".join)


@given(first=NAMES, listed=NAMES, readable=NAMES, width=st.integers(1, 8))
def test_plan_is_balanced_and_failures_do_not_change_it(
    first: str, listed: str, readable: str, width: int
) -> None:
    previous = plan(first, {}, [], width)
    cards = plan(listed, labels_of(previous, listed), previous, width)
    widths = [len(card.drives) for card in cards]
    assert sorted(d.path.name for card in cards for d in card.drives) == sorted(listed)
    assert max(widths) <= min(width, min(widths) + 1)
    assert (len(cards) - 1) * width < len(listed)
    assert len({card.serial for card in cards}) == len({card.number for card in cards}) == len(cards)
    assert plan(listed, labels_of(cards, readable), cards, width) == cards
