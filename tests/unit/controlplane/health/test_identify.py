"""Parsing and sanitising of `akv-nvme identify` output."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from controlplane.health.identify import CardIdentifier, IdentifyError, parse_identity
from controlplane.model.nvme import CardPath

GOOD: dict[str, Any] = {
    "serial": "L0P0 ",
    "nqn": "nqn.2026-01.test:L0P0",
    "multi_controller": False,
    "namespaces": [{"nsid": 1, "uuid": "b", "nguid": None}, {"nsid": 2, "uuid": None, "nguid": "a"}],
}
PATH = CardPath("tcp", "127.0.0.1", "4420")


def test_valid_output_is_parsed() -> None:
    found = parse_identity(json.dumps(GOOD).encode())
    assert (found.serial, found.namespaces, found.multi_controller) == ("L0P0", ("a", "b"), False)


@pytest.mark.parametrize(
    "change",
    [
        {"serial": "L0\x1b[2JP0"},
        {"nqn": "nqn.2026-01.test:\r\n"},
        {"namespaces": [{"nsid": 1, "uuid": "\x07", "nguid": None}]},
        {"serial": 7},
        {"namespaces": None},
    ],
)
def test_malformed_or_unprintable_output_is_rejected(change: dict[str, Any]) -> None:
    with pytest.raises(IdentifyError) as refused:
        parse_identity(json.dumps(GOOD | change).encode())
    assert str(refused.value).isprintable()


async def test_error_output_is_sanitised(tmp_path: Path) -> None:
    program = tmp_path / "akv-nvme"
    program.write_text("#!/bin/sh\nprintf 'akv-nvme: it says \\033[2J\\007\\n' >&2\nexit 1\n")
    program.chmod(0o755)
    with pytest.raises(IdentifyError, match=r"^it says \?\[2J\?$"):
        await CardIdentifier((str(program),)).identify(PATH, "nqn.2026-01.test:L0P0")
