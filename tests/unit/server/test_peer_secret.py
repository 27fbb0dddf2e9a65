"""The peers' secret is the same however an editor has saved its file."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.server.peers.secret import PeerSecret

SECRET = b"0123456789abcdef0123456789abcdef"


@pytest.mark.parametrize("content", [SECRET, SECRET + b"\n\n", b"\xef\xbb\xbf" + SECRET + b"\r\n"])
def test_line_ends_and_a_byte_order_mark_are_ignored(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "secret"
    file.touch(0o600)
    file.write_bytes(content)
    assert PeerSecret.read(file).value == SECRET
