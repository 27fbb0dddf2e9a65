"""A release without `--max-age` uses a card that has one, and the limit holds again afterwards."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.formats.card import contents, start_card
from tests.support.paths import REPO_ROOT
from tests.support.softcard import Card

pytestmark = pytest.mark.skipif("AKV_LAST_RELEASE" not in os.environ, reason="needs `make test-upgrade`")


def fill(card: Card, name: bytes) -> None:
    with card.host() as host:
        queue = host.queue()
        for number in range(12):
            assert not queue.store(b"%s%d" % (name, number), b"<%s>" % name * 10_000).status


@pytest.mark.parametrize("options", [(), ("--direct",)])
def test_upgrade_and_rollback_keep_no_block_of_an_unknown_age(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: Sequence[str]
) -> None:
    files = [tmp_path / "0.card", tmp_path / "1.card"]
    for name in (b"first", b"second"):  # The restart syncs the first segments.
        with start_card(files, "--max-age=86400", *options) as card:
            fill(card, name)
            stamped = contents(card)
    with monkeypatch.context() as patch:
        earlier = REPO_ROOT / os.environ["AKV_LAST_RELEASE"] / ".venv/bin/akv-softcard"
        patch.setenv("AKV_SOFTCARD", str(earlier))
        with start_card(files, *options) as card:
            assert contents(card) == stamped
            fill(card, b"unknown")
    with start_card(files, "--max-age=86400", *options) as card:
        # The earlier release drops the stamps of the unsynced segments, whose tables it writes again.
        kept = contents(card)
        assert kept
        assert kept.items() <= stamped.items()
        assert not any(b"<unknown>" in file.read_bytes() for file in files)
