"""Properties of the slot matching."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from controlplane.model.cards import RegistryEntry
from controlplane.model.slots import (
    SlotPlan,
    fingerprint,
    match_slots,
    moved_slots,
    plan_slots,
    slot_weight,
)

SLOTS = 8

serials = st.text(
    st.characters(min_codepoint=33, max_codepoint=126, exclude_characters="/"), min_size=1, max_size=20
)
card_sets = st.lists(serials, max_size=SLOTS, unique=True)


def entry(serial: str, join_seq: int) -> RegistryEntry:
    return RegistryEntry(serial, f"nqn.2024-01.test:{serial}", "", join_seq)


def simulate_join(held: dict[int, str], newcomer: str) -> dict[int, str]:
    """Add a card by deferred acceptance: each displaced card takes the best slot that prefers it."""
    slots = dict(held)
    unplaced: str | None = newcomer
    while unplaced is not None:
        order = sorted(range(SLOTS), key=lambda slot: -slot_weight(str(unplaced), slot))
        wanted = next(
            slot
            for slot in order
            if slot not in slots or slot_weight(unplaced, slot) > slot_weight(slots[slot], slot)
        )
        loser = slots.get(wanted)
        slots[wanted] = unplaced
        unplaced = loser
    return slots


def simulate_forget(held: dict[int, str], leaver: str) -> dict[int, str]:
    """Remove a card, then repeatedly fill the vacancy with the best card that prefers it."""
    slots = {slot: serial for slot, serial in held.items() if serial != leaver}
    free = next(slot for slot, serial in held.items() if serial == leaver)
    while True:
        candidates = [
            (slot_weight(serial, free), slot)
            for slot, serial in slots.items()
            if slot_weight(serial, free) > slot_weight(serial, slot)
        ]
        if not candidates:
            return slots
        _, left = max(candidates)
        slots[free] = slots.pop(left)
        free = left


@given(st.lists(serials, max_size=12, unique=True), st.randoms(use_true_random=False))
def test_plan_is_independent_of_registry_order(names: list[str], rng: random.Random) -> None:
    registry = [entry(serial, seq) for seq, serial in enumerate(names)]
    shuffled = registry.copy()
    rng.shuffle(shuffled)
    assert plan_slots(shuffled, SLOTS) == plan_slots(registry, SLOTS)


@given(st.lists(serials, min_size=9, max_size=12, unique=True))
def test_first_eight_cards_get_slots(names: list[str]) -> None:
    plan = plan_slots((entry(serial, seq) for seq, serial in enumerate(names)), SLOTS)
    assert set(plan.slots.values()) == set(names[:SLOTS])
    assert plan.surplus == tuple(names[SLOTS:])


@given(card_sets.filter(lambda names: len(names) > 0))
def test_join_matches_deferred_acceptance(names: list[str]) -> None:
    before = match_slots(names[:-1])
    assert match_slots(names) == dict(sorted(simulate_join(before, names[-1]).items()))


@given(card_sets.filter(lambda names: len(names) > 0), st.data())
def test_forget_matches_vacancy_chain(names: list[str], data: st.DataObject) -> None:
    leaver = data.draw(st.sampled_from(names))
    remaining = [serial for serial in names if serial != leaver]
    assert match_slots(remaining) == dict(sorted(simulate_forget(match_slots(names), leaver).items()))


@given(card_sets, st.data())
def test_moved_slots_lists_relocated_cards(names: list[str], data: st.DataObject) -> None:
    kept = data.draw(st.lists(st.sampled_from(names), unique=True)) if names else []
    before, after = SlotPlan(match_slots(names)), SlotPlan(match_slots(kept))
    moved = moved_slots(before, after)
    assert set(moved) == {serial for serial in kept if before.slot_of(serial) != after.slot_of(serial)}


@given(card_sets, st.integers(1, 2**32 - 1))
def test_fingerprint_covers_layout_and_slots(names: list[str], num_dbs: int) -> None:
    slots = match_slots(names)
    own = fingerprint(1, num_dbs, slots)
    assert fingerprint(1, num_dbs, dict(reversed(list(slots.items())))) == own
    assert fingerprint(1, num_dbs % (2**32 - 1) + 1, slots) != own
    assert fingerprint(2, num_dbs, slots) != own
    if slots:
        assert fingerprint(1, num_dbs, dict(list(slots.items())[1:])) != own


def test_raising_the_limit_and_later_joins_move_no_slot() -> None:
    registry = [entry(f"L{seq % 7}P{seq}", seq) for seq in range(70)]
    before = plan_slots(registry, SLOTS)
    for limit in range(SLOTS + 1, 65):
        plan = plan_slots(reversed(registry), limit)
        assert before.slots.items() < plan.slots.items()
        assert plan.slots == plan_slots(registry[:limit], 64).slots
        before = plan
    assert (list(before.slots), len(before.surplus)) == (list(range(64)), 6)
    assert fingerprint(1, 128, before.slots) == "9592bd2e8c458442", "all versions must compute the same plan"
