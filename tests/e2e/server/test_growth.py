"""`--capacity` without the names of the drives, which the server remembers."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.server_user import BLOCKS, JOB, ServerUser, token_in

STORE = (sys.executable, "-c", JOB, "store", "kept", "block")
COUNT = (sys.executable, "-c", JOB, "count", "kept", "block")


def test_capacity_applies_to_the_remembered_drives(short_path: Path) -> None:
    user = ServerUser(short_path)
    drives = [f"--drive={user.folder(name)}" for name in "ab"]
    assert user.akv("run", *drives, "--capacity=32M", *STORE).stdout == f"{BLOCKS}\n"

    grown = user.akv("run", "--capacity=48M", *COUNT)
    assert grown.stdout == f"{BLOCKS}\n"
    assert "may take up to 96 MiB" in grown.stderr

    with user.serve("--capacity=64M") as server:
        assert [card["capacity_bytes"] for card in server.status()["cards"]] == [128 << 20]
        joined = user.akv("run", "--capacity=80M", *COUNT)
        assert joined.stdout == f"{BLOCKS}\n"
        assert "the running server keeps its size of 64 MiB per drive" in joined.stderr

    refused = user.akv("run", "--capacity=32M", *COUNT)
    assert refused.returncode == 2
    assert "shrinks from 64 MiB to 32 MiB" in refused.stderr
    with user.serve("--capacity=32M", token_in(refused.stderr)) as server:
        assert [card["capacity_bytes"] for card in server.status()["cards"]] == [64 << 20]
        assert server.hits() == 0
