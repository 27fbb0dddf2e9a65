"""`placement: spread` on servers that run `akv serve --peers`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.hosts import namespace_skip_reason
from tests.support.peers import Chat, peer_group

pytestmark = [pytest.mark.root, pytest.mark.unavailable(namespace_skip_reason())]


def test_spread_stores_each_chat_once_on_any_server(short_path: Path) -> None:
    config = short_path / "spread.yaml"
    config.write_text("placement: spread\nlookup_timeout_ms: 2000\n")
    chats = [Chat(block_bytes=64 << 10) for _ in range(32)]
    with peer_group(short_path, 2) as group:
        first, second = group.servers
        first.start(*group.options, "--capacity=256M")
        earlier = first.store()
        first.stop()

        group.start("--capacity=256M", "--config", str(config))
        second.wait_restored(earlier)
        with first.connect() as client:
            for chat in chats:
                chat.store(client)
        for chat in chats:
            first.wait_restored(chat)
            second.wait_restored(chat)

        second.stop()
        on_first = [first.restore(chat) for chat in chats]
        second.start(*group.options, "--config", config)
        first.stop()
        on_second = [second.restore(chat) for chat in chats]

    # Each server has some of the chats, and reading a peer's chat has left no copy.
    whole = chats[0].blocks
    assert set(zip(on_first, on_second, strict=True)) == {(whole, 0), (0, whole)}
