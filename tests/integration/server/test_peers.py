"""The request for a peer's cards against honest and hostile hosts, the peers' names, and the options."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from controlplane.base.addresses import HostPort
from controlplane.base.http.messages import Handler, Request, Response
from controlplane.base.http.server import serve_http
from controlplane.base.tasks import cancel_and_wait
from controlplane.base.version import package_version
from controlplane.server.peers.messages import Answer, Failure, Inquiry
from controlplane.server.peers.names import PeerNames
from controlplane.server.peers.protocol import (
    MAX_ANSWER_BYTES,
    PATH,
    PEER_PORT,
    SIGNATURE_HEADER,
    ask,
    inquiry_handler,
)
from controlplane.server.peers.secret import PeerSecret
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import run_akv
from tests.support.dns import FakeDns
from tests.support.waiting import eventually

SECRET = PeerSecret(b"s" * 32)
ANSWER = Answer(release=package_version(), instance="1", host="gpu2", cards=(), clears_digest="")
HONEST = inquiry_handler(SECRET, lambda *_: ANSWER)


def inquiry(address: str) -> Inquiry:
    return Inquiry(nonce=secrets.token_hex(), address=address, instance="2", host="gpu1", clears_digest="")


async def ask_handler(address: str, handler: Handler) -> Answer | Failure:
    async with serve_http(HostPort(address, PEER_PORT), handler):
        return await ask(inquiry(address), SECRET)


def alarm(outcome: Answer | Failure) -> str | None:
    return outcome.alarm if isinstance(outcome, Failure) else None


@pytest.mark.parametrize(
    ("secret", "answer", "expected"),
    [
        (SECRET, ANSWER, None),
        (SECRET, None, "peer-down"),
        (PeerSecret(b"t" * 32), ANSWER, "wrong-secret"),
        (SECRET, ANSWER.model_copy(update={"release": "9.0.0"}), "peer-incompatible"),
    ],
)
async def test_outcomes(
    loopback_net: LoopbackNet, secret: PeerSecret, answer: Answer | None, expected: str | None
) -> None:
    outcome = await ask_handler(loopback_net.host(1), inquiry_handler(secret, lambda *_: answer))
    assert alarm(outcome) == expected


async def test_a_closed_port_is_named(loopback_net: LoopbackNet) -> None:
    outcome = await ask(inquiry(loopback_net.host(1)), SECRET)
    assert isinstance(outcome, Failure)
    assert str(PEER_PORT) in outcome.text


async def test_an_eavesdropper_sees_no_secret_and_cannot_replay_the_answer(loopback_net: LoopbackNet) -> None:
    """Threat model: a network attacker cannot pose as a peer, or learn the peers' secret."""
    recorded: list[Response] = []

    async def replay(request: Request) -> Response:
        recorded.append(await HONEST(request))
        for secret in (SECRET.value.decode(), SECRET.value.hex(), SECRET.card_key().strip()):
            assert secret not in repr((request, recorded))
        return recorded[0]

    assert await ask_handler(loopback_net.host(1), replay) == ANSWER
    assert alarm(await ask_handler(loopback_net.host(1), replay))


@pytest.mark.parametrize("padding", [1, MAX_ANSWER_BYTES])
async def test_a_changed_answer_is_refused(loopback_net: LoopbackNet, padding: int) -> None:
    """Threat model: a network attacker cannot pose as a peer, or learn the peers' secret."""

    async def change(request: Request) -> Response:
        response = await HONEST(request)
        return replace(response, body=response.body + b" " * padding)

    assert alarm(await ask_handler(loopback_net.host(1), change))


async def test_a_relay_cannot_pose_as_a_peer(loopback_net: LoopbackNet) -> None:
    """Threat model: a network attacker cannot pose as a peer, or learn the peers' secret."""
    peer = HostPort(loopback_net.host(2), PEER_PORT)

    async def relay(request: Request) -> Response:
        url = peer.url("http") + PATH
        async with aiohttp.request("POST", url, data=request.body, headers=request.headers) as response:
            headers = {SIGNATURE_HEADER: response.headers.get(SIGNATURE_HEADER, "")}
            return Response(await response.read(), response.status, headers=headers)

    async with serve_http(peer, HONEST):
        outcome = await ask_handler(loopback_net.host(1), relay)
    assert isinstance(outcome, Failure)
    assert "forwards" in outcome.text


@asynccontextmanager
async def resolving(file: Path, *names: str) -> AsyncIterator[PeerNames]:
    peer_names = PeerNames(names, file)
    task = asyncio.create_task(peer_names.run())
    try:
        yield peer_names
    finally:
        await cancel_and_wait(task)


async def test_names_keep_their_addresses_across_a_restart_without_dns(dns: FakeDns, tmp_path: Path) -> None:
    dns.records = {"pool": ["192.0.2.1", "fe80::1", "2001:db8::2"], "removed": ["192.0.2.3"]}
    async with resolving(tmp_path / "peers.json", "pool", "removed") as names:
        await eventually(lambda: len(set(names.members.values())) == 2, "both names")
    dns.records.clear()
    async with resolving(tmp_path / "peers.json", "pool") as names:
        await eventually(lambda: "pool" in names.errors, "the failed lookup")
        assert names.members == {"192.0.2.1": "pool", "2001:db8::2": "pool"}


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--peers=a", "openssl rand"),
        ("--secret=good", "--peers"),
        ("--peers=a --secret=missing", "openssl rand"),
        ("--peers=a --secret=short", "32 characters"),
        ("--peers=a --secret=public", "chmod"),
        ("--peers=a:4419 --secret=good", "omit ports"),
        ("--peers= --secret=good", "host name"),
        ("--peers=a --secret=good --no-drives good", "--no-drives"),
        ("--peers=a --secret=good --config=cluster", "remove --peers"),
        ("--peers=a --secret=good --config=cluster --validate-config", "remove --peers"),
        ("--no-drives", "--peers"),
    ],
)
def test_bad_options_name_the_fix(
    short_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    options: str,
    advice: str,
) -> None:
    monkeypatch.chdir(short_path)
    files = {"good": "s" * 32, "public": "s" * 32, "short": "password", "cluster": "cluster_hostname: a"}
    for name, content in files.items():
        Path(name).write_text(content)
        Path(name).chmod(0o644 if name == "public" else 0o600)
    assert run_akv("serve", "--dir=state", *options.split()) == 2
    assert advice in capsys.readouterr().err
