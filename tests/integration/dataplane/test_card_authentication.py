"""DH-HMAC-CHAP between the software card and each backend. With kv-spdk, the host side is SPDK's own."""

from __future__ import annotations

import base64
import hmac
import os
import struct
import subprocess
import zlib
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.base.programs import find_program
from controlplane.health.identify import CardIdentifier, IdentifyError
from controlplane.model.nvme import CardPath, new_card_key
from tests.support.blocks import assert_round_trip
from tests.support.dataplane import Dataplane, TestCard
from tests.support.nvme_tcp import Queue
from tests.support.procs import DEFAULT_TIMEOUT, Program, mark_logs, wait_until
from tests.support.softcard import Card

AUTHENTICATION_REQUIRED = 0x191
ATR = 1 << 17

Secrets = dict[str, str]
HOST_SECRET = {"dhchap_secret_file": "host"}
BOTH_SECRETS = {**HOST_SECRET, "dhchap_ctrl_secret_file": "card"}


def encode_secret(key: bytes, transform: int = 0) -> str:
    return f"DHHC-1:{transform:02x}:{base64.b64encode(key + struct.pack('<I', zlib.crc32(key))).decode()}:\n"


def write_private(path: Path, text: str, mode: int = 0o440) -> str:
    path.write_text(text)
    path.chmod(mode)
    return str(path)


def akv_nvme(*arguments: str) -> str:
    return subprocess.check_output([find_program("akv-nvme"), *arguments], text=True, timeout=DEFAULT_TIMEOUT)


def generate() -> str:
    return akv_nvme("gen-dhchap-key")


def path_of(card: Card, *, skip_verify: bool = False) -> CardPath:
    return CardPath("tcp", card.address[0], str(card.address[1]), skip_verify)


@pytest.fixture(scope="module")
def secrets(tmp_path_factory: pytest.TempPathFactory) -> Secrets:
    directory = tmp_path_factory.mktemp("secrets")
    texts = {
        "host": encode_secret(os.urandom(48), 2),
        "card": encode_secret(os.urandom(64), 3),
        "other": generate(),
    }
    return {name: write_private(directory / name, text) for name, text in texts.items()}


@pytest.fixture(scope="module")
def cards(secrets: Secrets, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Card]]:
    host, card = "--dhchap-secret-file", "--dhchap-ctrl-secret-file"
    options = {
        "OPEN": [],
        "ROTATING": [host, secrets["other"], host, secrets["host"]],
        "MUTUAL": [host, secrets["host"], card, secrets["card"]],
        "IMPOSTOR": [host, secrets["host"], card, secrets["other"]],
        "FOREIGN": [host, secrets["other"]],
    }
    with ExitStack() as stack:
        yield {
            serial: stack.enter_context(
                Card(tmp_path_factory.mktemp("c"), "127.0.0.1", serial=serial, extra=extra)
            )
            for serial, extra in options.items()
        }


@pytest.mark.parametrize(
    ("settings", "exempt", "accepted"),
    [
        ({}, set(), {"OPEN"}),
        (HOST_SECRET, set(), {"ROTATING"}),
        (HOST_SECRET, {"OPEN", "MUTUAL", "FOREIGN"}, {"OPEN", "ROTATING", "MUTUAL"}),
        (BOTH_SECRETS, set(), {"ROTATING", "MUTUAL"}),
        (BOTH_SECRETS, {"OPEN"}, {"OPEN", "ROTATING", "MUTUAL"}),
    ],
    ids=["no secret", "host secret", "host secret and exemptions", "both secrets", "both and an exemption"],
)
def test_only_cards_with_matching_secrets_enter_service(
    tmp_path: Path,
    secrets: Secrets,
    cards: dict[str, Card],
    backend: str,
    settings: Secrets,
    exempt: set[str],
    accepted: set[str],
) -> None:
    files = {key: secrets[name] for key, name in settings.items()}
    with Dataplane(tmp_path, None, storage_backend=backend, thread_pool_size=2, **files) as dataplane:
        plan = [TestCard(s, paths=(path_of(card, skip_verify=s in exempt),)) for s, card in cards.items()]
        mark = mark_logs()
        dataplane.apply(plan, wait_active=False)
        refused = cards.keys() - accepted
        wait_until(lambda: all(dataplane.card(s).fault == "auth-failed" for s in refused), "the refusals")
        setting_to_add = "AWC_INSECURE_SKIP_VERIFY" if settings else "dhchap_secret_file: /"
        assert setting_to_add in dataplane.running.wait_line("auth-failed", after=mark)
        dataplane.wait_active(accepted)
        with dataplane.client() as client:
            for _ in range(20):
                assert_round_trip(client)
        for program in (dataplane.running, *cards.values()):
            assert "DHHC-1" not in program.tail(10_000)


def test_a_fetched_secret_may_appear_and_change_after_the_start(
    tmp_path: Path, secrets: Secrets, cards: dict[str, Card], backend: str
) -> None:
    file = tmp_path / "fetched"
    cluster = {"cluster_hostname": "storage", "cluster_security": "mtls", "cluster_secret": "akv/gateway"}
    with Dataplane(
        tmp_path, None, storage_backend=backend, dhchap_secret_file=str(file), **cluster
    ) as dataplane:
        dataplane.apply([TestCard.of(cards[s]) for s in ("OPEN", "ROTATING", "FOREIGN")], wait_active=False)
        wait_until(lambda: dataplane.card("OPEN").fault == "auth-failed", "the refusal without a secret")
        write_private(file, Path(secrets["host"]).read_text(), 0o640)
        dataplane.wait_active({"ROTATING"})
        write_private(file, Path(secrets["other"]).read_text(), 0o640)
        dataplane.wait_active({"ROTATING", "FOREIGN"})


def test_ending_an_exemption_disconnects_the_card(
    tmp_path: Path, secrets: Secrets, cards: dict[str, Card], backend: str
) -> None:
    path = path_of(cards["OPEN"], skip_verify=True)
    with Dataplane(tmp_path, None, storage_backend=backend, dhchap_secret_file=secrets["host"]) as dataplane:
        dataplane.apply([TestCard("OPEN", paths=(path,))])
        verified = replace(path, insecure_skip_verify=False)
        dataplane.apply([TestCard("OPEN", paths=(verified,))], wait_active=False)
        wait_until(lambda: dataplane.card("OPEN").fault == "auth-failed", "the refusal")
        assert not dataplane.card("OPEN").active


def test_an_unauthenticated_host_can_do_nothing_and_is_disconnected(tmp_path: Path, secrets: Secrets) -> None:
    extra = ["--dhchap-secret-file", secrets["host"], "--handshake-timeout-ms", "3000"]
    with Card(tmp_path, "127.0.0.1", extra=extra) as card, Queue(card.address) as admin:
        assert admin.connect(card.nqn).result & ATR
        attempts = (admin.property_get(0), admin.property_set(0x14, 0x460061), admin.identify(1))
        assert {attempt.code for attempt in attempts} == {AUTHENTICATION_REQUIRED}
        card.wait_connections(0)


def test_a_stranger_cannot_use_an_authenticated_hosts_controller(tmp_path: Path, secrets: Secrets) -> None:
    with (
        Card(tmp_path, "127.0.0.1", extra=["--dhchap-secret-file", secrets["host"]]) as card,
        Dataplane(tmp_path, dhchap_secret_file=secrets["host"]) as dataplane,
    ):
        # Holding back the gateway's second Connect leaves its I/O queue free for the stranger.
        card.fault("connect", "hang", "after=1", "count=1")
        dataplane.apply([TestCard.of(card)], wait_active=False)
        host = dataplane.status().host_uuid
        wait_until(card.hits, "the gateway to authenticate")
        with dataplane.suspended(), Queue(card.address) as queue:
            nqn, host_id = f"nqn.2014-08.org.nvmexpress:uuid:{host}", bytes.fromhex(host.replace("-", ""))
            assert queue.connect(card.nqn, qid=1, cntlid=1, hostnqn=nqn, hostid=host_id).result & ATR
            attempts = (
                queue.store(b"k", b"v"),
                queue.store(b"k", b"v", in_capsule=False),
                queue.retrieve(b"k", 64),
            )
            assert {attempt.code for attempt in attempts} == {AUTHENTICATION_REQUIRED}
        assert card.stats()["keys"] == 0


@pytest.mark.parametrize(
    ("settings", "skip_verify", "accepted"),
    [
        ({}, False, {"OPEN"}),
        (HOST_SECRET, False, {"ROTATING"}),
        ({"dhchap_secret_file": "other"}, False, {"ROTATING", "FOREIGN"}),
        (BOTH_SECRETS, False, {"ROTATING", "MUTUAL"}),
        (HOST_SECRET, True, {"OPEN", "ROTATING", "MUTUAL", "IMPOSTOR"}),
    ],
)
async def test_the_serial_check_authenticates(
    secrets: Secrets, cards: dict[str, Card], settings: Secrets, skip_verify: bool, accepted: set[str]
) -> None:
    files = {key: Path(secrets[name]) for key, name in settings.items()}
    identifier = CardIdentifier(
        ("akv-nvme",), 30, allow_plain_tcp=False, lists_cache_namespaces=False, **files
    )
    for serial, card in cards.items():
        identify = identifier.identify(path_of(card, skip_verify=skip_verify), card.nqn)
        if serial in accepted:
            assert (await identify).serial == serial
        else:
            with pytest.raises(IdentifyError, match="authentication"):
                await identify


def test_the_derivation_of_the_controller_secret_is_fixed(tmp_path: Path) -> None:
    """Cards and gateways of different releases, and the hardware cards given this secret, depend on it."""
    key = bytes(range(48))
    file = write_private(tmp_path / "secret", encode_secret(key, 2))
    expected = encode_secret(hmac.digest(key, b"akv controller secret", "sha256"))
    assert akv_nvme("derive-ctrl-key", "--dhchap-secret-file", file) == expected


def test_a_byte_order_mark_and_whitespace_do_not_change_a_secret(tmp_path: Path) -> None:
    secret = encode_secret(os.urandom(64), 3).strip()
    files = [
        write_private(tmp_path / "clean", secret),
        write_private(tmp_path / "edited", f"\ufeff{secret} \r\n"),
    ]
    clean, edited = (akv_nvme("derive-ctrl-key", "--dhchap-secret-file", file) for file in files)
    assert clean == edited


def test_a_secret_in_utf_16_is_refused_with_the_cause(tmp_path: Path) -> None:
    file = write_private(tmp_path / "secret", "")
    Path(file).write_text(encode_secret(b"s" * 32), encoding="utf-16")
    command = [find_program("akv-nvme"), "derive-ctrl-key", "--dhchap-secret-file", file]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEFAULT_TIMEOUT, check=False)
    assert f"{file} is not UTF-8 text" in result.stderr


def test_generated_secrets_have_the_format_of_nvme_cli() -> None:
    for text in (generate(), new_card_key()):
        key = base64.b64decode(text.split(":")[2])[:32]
        assert text == encode_secret(key)
    assert generate() != generate()


@pytest.mark.parametrize(
    ("text", "mode"), [(encode_secret(b"s" * 32), 0o644), (encode_secret(b"s" * 31), 0o600)]
)
def test_an_unusable_secret_file_is_named_but_not_quoted(tmp_path: Path, text: str, mode: int) -> None:
    file = write_private(tmp_path / "secret", text, mode)
    with Program(Dataplane(tmp_path, dhchap_secret_file=file).command(), name="akv-dataplane") as program:
        assert program.wait_exit() == 2
        assert file in program.tail()
        assert text[10:20] not in program.tail()
