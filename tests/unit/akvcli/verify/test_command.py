"""The report of `akv verify` when the test cannot start."""

import json
import socket

import pytest

from tests.support.akv_command import run_akv


@pytest.mark.parametrize(("scheme", "error"), [("http", "connection refused"), ("ftp", "expected a URL")])
def test_json_says_why_the_test_did_not_start(
    scheme: str, error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert run_akv("verify", "--json", f"{scheme}://127.0.0.1:{closed.getsockname()[1]}") == 2
    output = capsys.readouterr().out
    assert error in json.loads(output)["error"]
    assert json.loads(output)["checks"] == {}
    assert "127.0.0.1" not in output
