"""The committed vectors match the model and an independent implementation."""

from __future__ import annotations

import json
import struct
from hashlib import blake2b
from typing import Any

import pytest

from tests.support.paths import REPO_ROOT
from tools.vectors.routing import routing_vectors

VECTORS: dict[str, Any] = json.loads((REPO_ROOT / "tests/vectors/routing.json").read_text(encoding="utf-8"))


def test_committed_vectors_are_current() -> None:
    assert routing_vectors() == VECTORS


@pytest.mark.parametrize("row", VECTORS["plans"], ids=lambda row: row["fingerprint"])
def test_fingerprints_follow_the_written_layout(row: dict[str, Any]) -> None:
    text = b"akv-plan-1\0" + struct.pack("<II", VECTORS["layout_version"], row["num_dbs"])
    for slot in row["slots"]:
        name = slot["serial"].encode()
        text += struct.pack("<BH", slot["slot"], len(name)) + name
    assert blake2b(text, digest_size=16).hexdigest()[:16] == row["fingerprint"]


def test_matching_is_stable() -> None:
    """Stability, checked from the weights in the file alone."""
    weights = {(row["serial"], row["slot"]): int(row["value"], 16) for row in VECTORS["slot_weight"]}
    for plan in VECTORS["plans"]:
        held = {row["slot"]: row["serial"] for row in plan["slots"]}
        for own, serial in held.items():
            for slot in range(8):
                rival = held.get(slot)
                card_prefers_slot = weights[serial, slot] > weights[serial, own]
                slot_prefers_card = rival is None or weights[serial, slot] > weights[rival, slot]
                assert not (card_prefers_slot and slot_prefers_card)
