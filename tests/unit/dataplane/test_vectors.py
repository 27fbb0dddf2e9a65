"""The committed protocol and envelope vectors match their generator and the Python model."""

from __future__ import annotations

import json
from hashlib import blake2b
from typing import Any

from controlplane.model.keys import card_key
from tests.support.paths import REPO_ROOT
from tools.vectors.conversations import protocol_vectors
from tools.vectors.envelope import crc32c, envelope_vectors


def load(name: str) -> dict[str, Any]:
    content: dict[str, Any] = json.loads(
        (REPO_ROOT / f"tests/vectors/{name}.json").read_text(encoding="utf-8")
    )
    return content


def test_committed_vectors_are_up_to_date() -> None:
    assert load("envelope") == json.loads(json.dumps(envelope_vectors()))
    assert load("protocol") == json.loads(json.dumps(protocol_vectors()))


def test_generator_crc32c_matches_the_check_value() -> None:
    assert crc32c(b"123456789") == 0xE3069283


def test_model_derives_the_same_card_keys() -> None:
    for row in load("envelope")["values"]:
        key, secret = bytes.fromhex(row["engine_key"]), bytes.fromhex(row["secret"])
        assert (
            card_key(row["namespace"], key, row["num_dbs"], secret).hex() == row["fragments"][0]["card_key"]
        )


def test_envelopes_contain_the_namespace_id() -> None:
    for row in load("envelope")["values"]:
        expected = blake2b(b"akv-ns-1\0" + row["namespace"].encode(), digest_size=16).digest()[:4]
        assert all(bytes.fromhex(fragment["envelope"])[48:52] == expected for fragment in row["fragments"])
