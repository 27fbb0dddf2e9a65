"""Test vectors for slot plans and card keys from the Python model. Hashes and bytes are hexadecimal."""

from __future__ import annotations

import random
from typing import Any

from controlplane.model.cards import RegistryEntry
from controlplane.model.keys import card_key, db_index
from controlplane.model.nvme import DEFAULT_CARD_LIMIT
from controlplane.model.slots import LAYOUT_VERSION, fingerprint, plan_slots, slot_weight

SERIALS = ("L0P0", "L0P1", "L1P0", "L1P1", "S3CR3T-0042", "card_7.x", "a", "x" * 20, "L2P0", "L2P1")


def _u64(value: int) -> str:
    return f"0x{value:016x}"


def _hashes() -> dict[str, Any]:
    return {
        "slot_weight": [
            {"serial": serial, "slot": slot, "value": _u64(slot_weight(serial, slot))}
            for serial in SERIALS
            for slot in range(DEFAULT_CARD_LIMIT)
        ],
    }


def _plan(serials: tuple[str, ...], join_seqs: list[int], num_dbs: int) -> dict[str, Any]:
    registry = [RegistryEntry(s, f"nqn.{s}", "", seq) for s, seq in zip(serials, join_seqs, strict=True)]
    plan = plan_slots(registry, DEFAULT_CARD_LIMIT)
    return {
        "registry": [{"serial": entry.serial, "join_seq": entry.join_seq} for entry in registry],
        "num_dbs": num_dbs,
        "slots": [{"slot": slot, "serial": serial} for slot, serial in plan.slots.items()],
        "surplus": list(plan.surplus),
        "fingerprint": fingerprint(LAYOUT_VERSION, num_dbs, plan.slots),
    }


def _plans(rng: random.Random) -> list[dict[str, Any]]:
    plans = [_plan(SERIALS[:count], list(range(count)), 128) for count in range(len(SERIALS) + 1)]
    for num_dbs in (1, 128, 65536):
        order = list(range(len(SERIALS)))
        rng.shuffle(order)
        plans.append(_plan(SERIALS, order, num_dbs))
    return plans


def _keys(rng: random.Random) -> dict[str, Any]:
    engine_keys = [bytes(32), bytes(range(32)), *(rng.randbytes(32) for _ in range(4))]
    secret = bytes(range(100, 132))
    card_keys = [
        {
            "namespace": namespace,
            "secret": key.hex(),
            "num_dbs": num_dbs,
            "engine_key": engine_key.hex(),
            "db": db_index(engine_key, num_dbs),
            "card_key": card_key(namespace, engine_key, num_dbs, key).hex(),
        }
        for namespace in ("default", "modèle-7b")
        for key in (bytes(32), secret)
        for num_dbs in (1, 128)
        for engine_key in engine_keys
    ]
    return {"card_keys": card_keys}


def routing_vectors() -> dict[str, Any]:
    """Return the contents of tests/vectors/routing.json. The result is deterministic."""
    rng = random.Random(20240607)
    return {
        "layout_version": LAYOUT_VERSION,
        **_hashes(),
        "plans": _plans(rng),
        **_keys(rng),
    }
