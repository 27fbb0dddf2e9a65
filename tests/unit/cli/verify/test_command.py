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


def test_default_is_the_local_address_of_vllm(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    addresses = []

    def refuse(_socket: socket.socket, address: tuple[str, int]) -> None:
        addresses.append(address[:2])
        raise ConnectionRefusedError

    monkeypatch.setattr(socket.socket, "connect", refuse)  # A real engine may be using the port.
    assert run_akv("verify", "--json") == 2
    assert ("127.0.0.1", 8000) in addresses
    output = capsys.readouterr()
    assert json.loads(output.out)["error"]
    assert "http://localhost:8000" in output.err
