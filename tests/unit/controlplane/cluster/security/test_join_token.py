"""Join token parsing."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.cluster.security.join_token import JoinToken, JoinTokenError, parse_join_token

FINGERPRINT = "ab" * 32


def test_round_trip() -> None:
    token = JoinToken.new(5001, FINGERPRINT)
    assert parse_join_token(f"  {token.text()}\n") == token
    assert JoinToken.new(5001, FINGERPRINT).secret != token.secret
    assert "secret" not in repr(token)


@given(st.integers(0, 139), st.integers(1, 140))
def test_truncated_token_is_rejected_without_leaking(start: int, length: int) -> None:
    """Uses a one-digit port, because a longer port stays valid when it loses a digit."""
    text = JoinToken(9, "0123456789ab", b"\x5a" * 32, FINGERPRINT).text()
    first = min(start, len(text) - 1)
    with pytest.raises(JoinTokenError) as caught:
        parse_join_token(text[:first] + text[first + length :])
    assert text.split(".")[3] not in str(caught.value)


@pytest.mark.parametrize(
    "text", ["", "akv1", "akv2.5001.a.b.c", "akv1.5001.0123456789ab.AAAA." + FINGERPRINT]
)
def test_malformed_token_is_rejected(text: str) -> None:
    with pytest.raises(JoinTokenError, match="join token"):
        parse_join_token(text)
