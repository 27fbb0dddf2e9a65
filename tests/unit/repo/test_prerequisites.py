"""Missing prerequisites skip a test, except in CI."""

import pytest

from tests.support.prerequisites import require_programs


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip.Exception), ("1", pytest.fail.Exception)])
def test_missing_program(monkeypatch: pytest.MonkeyPatch, ci: str, outcome: type[BaseException]) -> None:
    monkeypatch.setenv("AKV_CI", ci)
    with pytest.raises(BaseException, match="needs no-such-program on PATH") as raised:
        require_programs("sh", "no-such-program")
    assert raised.type is outcome
