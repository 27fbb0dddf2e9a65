"""The agent's connect-and-identify check, against a card that requires authentication."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from akv.v1 import agent_pb2, plan_pb2
from controlplane.base.programs import find_program
from tests.support.agent_leader import run_leader
from tests.support.agents import agent, write_config
from tests.support.softcard import Card


@pytest.fixture
def card(short_path: Path) -> Iterator[Card]:
    secret = short_path / "secret"
    secret.touch(0o600)
    secret.write_bytes(subprocess.check_output([find_program("akv-nvme"), "gen-dhchap-key"], timeout=60))
    with Card(short_path, "127.0.0.1", extra=["--dhchap-secret-file", str(secret)]) as card:
        yield card


@pytest.fixture
def dead_port() -> Iterator[int]:
    """A port that refuses connections. It stays bound, so that no server can take it."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


@pytest.mark.parametrize(
    ("has_secret", "results"), [(True, ["ok", "warning", "failed"]), (False, ["failed"] * 3)]
)
async def test_working_path_dead_path_and_wrong_serial(
    card: Card, dead_port: int, short_path: Path, has_secret: bool, results: list[str]
) -> None:
    live, dead = (
        plan_pb2.CardPath(transport="tcp", traddr="127.0.0.1", trsvcid=str(port))
        for port in (card.address[1], dead_port)
    )
    request = agent_pb2.DoctorRequest()
    request.cards.add(serial=card.serial, nqn=card.nqn, paths=[live, dead])
    request.cards.add(serial="OTHER", nqn=card.nqn, paths=[live])
    secret = str(short_path / "secret") if has_secret else None
    async with (
        run_leader("127.0.0.1") as leader,
        agent(write_config(short_path / "agent", "gpu-1", leader.address, dhchap_secret_file=secret)),
    ):
        stream = await leader.stream()
        stream.send(doctor_request=request)
        response = await stream.wait("doctor_response")
    checks = [check for check in response.checks if check.name.startswith("card")]
    assert [check.result for check in checks] == results
    assert all(check.text.count("127.0.0.1") == 1 for check in checks), checks
    assert "refused" in checks[1].text
