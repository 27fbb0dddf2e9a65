"""The peers' secret is the same however an editor has saved its file."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.server.peers.secret import PeerSecret

SECRET = b"0123456789abcdef0123456789abcdef"


@pytest.mark.parametrize(
    "content", [SECRET, SECRET + b"\n\n", SECRET + b"\r", b"\xef\xbb\xbf" + SECRET + b"\r\n"]
)
def test_line_ends_and_a_byte_order_mark_are_ignored(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "secret"
    file.touch(0o600)
    file.write_bytes(content)
    assert PeerSecret.read(file).value == SECRET


@pytest.mark.parametrize("content", [SECRET.decode().encode("utf-16"), SECRET + b"\r\n\xfc" + SECRET])
def test_other_bytes_are_part_of_the_secret(tmp_path: Path, content: bytes) -> None:
    """A secret may be binary. Decoding it would separate a server from peers of an earlier release."""
    file = tmp_path / "secret"
    file.touch(0o600)
    file.write_bytes(content)
    assert PeerSecret.read(file).value == content
