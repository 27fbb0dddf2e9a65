"""Linux's nvme-tcp and nvme-cli, in QEMU, send KV commands to the software card."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from controlplane.base.programs import find_program
from controlplane.model.nvme import new_card_key
from tests.conformance.guest import Guest
from tests.conformance.guest_image import make_initiator_image
from tests.support.nvme_tcp import DELETE, EXIST, RETRIEVE, STORE
from tests.support.paths import REPO_ROOT
from tests.support.procs import DEFAULT_TIMEOUT, wait_until
from tests.support.softcard import Card, new_secret_file

pytestmark = pytest.mark.skipif(
    "AKV_LINUX_INITIATOR" not in os.environ, reason="boots a guest: run `make lab`"
)

# QEMU's user network maps this address to the host's loopback.
HOST_ADDRESS = "10.0.2.2"
HOST_ID = "3f0c2a9e-5d41-4b7a-9c68-1e2d7b50a4c3"
# Around the padding of a PDU, a page, the in-capsule limit and MAXH2CDATA.
SIZES = (1, 1001, 4096, 16_385, 260 * 1024, 260 * 1024 + 1, 1 << 20)
DIGESTS = "--hdr-digest --data-digest"
KEY_NOT_FOUND = 0x87


@dataclass(frozen=True)
class Namespace:
    """The card's KV namespace in the guest. Values are files there, and keys are 32-bit numbers."""

    guest: Guest
    device: str

    def send(self, opcode: int, key: int, options: str = "") -> tuple[int, int]:
        """Send a command with a 16-byte key. Return its status code and DW0, and leave data in /tmp/out."""
        command = f"nvme io-passthru {self.device} -n 1 --opcode={opcode} --cdw2={key} --cdw11=16 {options}"
        code, text = self.guest.run(f"{command} 2>&1 >/tmp/out")
        found = re.search(r"result: 0x([0-9a-f]+)" if code == 0 else r"\(0x([0-9a-f]+)\)", text)
        assert found, text
        number = int(found[1], 16)
        return (0, number) if code == 0 else (number & 0x7FF, 0)

    def store_random(self, key: int, size: int) -> str:
        """Store new random bytes, which stay in /tmp/in, and return their SHA-256."""
        shell(self.guest, f"head -c {size} /dev/urandom >/tmp/in")
        assert self.send(STORE, key, f"--cdw10={size} --data-len={size} --write --input-file=/tmp/in")[0] == 0
        return self.digest("/tmp/in", size)

    def retrieve(self, key: int, buffer: int) -> tuple[int, int]:
        return self.send(RETRIEVE, key, f"--cdw10={buffer} --data-len={buffer} --read --raw-binary")

    def digest(self, file: str, size: int) -> str:
        return shell(self.guest, f"head -c {size} {file} | sha256sum").split()[0]


def shell(guest: Guest, command: str) -> str:
    code, output = guest.run(command)
    assert code == 0, f"{command}: {output}\n{guest.run('dmesg | tail')[1]}"
    return output


def connect_command(card: Card, options: str) -> str:
    target = f"--transport=tcp --traddr={HOST_ADDRESS} --trsvcid={card.address[1]} --nqn={card.nqn}"
    host = f"--hostid={HOST_ID} --hostnqn=nqn.2014-08.org.nvmexpress:uuid:{HOST_ID}"
    return f"nvme connect {target} {host} {options}"


@contextmanager
def connected(guest: Guest, card: Card, options: str = "") -> Iterator[Namespace]:
    shell(guest, connect_command(card, options))
    try:
        device = wait_until(lambda: guest.run("ls /dev/ng*n1 2>/dev/null")[1], "the namespace's device")
        yield Namespace(guest, device)
    finally:
        shell(guest, f"nvme disconnect --nqn={card.nqn}")
    card.wait_connections(0)


def key_bytes(key: int) -> bytes:
    return key.to_bytes(16, "little")


def derived_secret(file: Path) -> str:
    command = [find_program("akv-nvme"), "derive-ctrl-key", f"--dhchap-secret-file={file}"]
    return subprocess.check_output(command, text=True, timeout=DEFAULT_TIMEOUT).strip()


@pytest.fixture(scope="module")
def guest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guest]:
    init = Path(__file__).with_name("initiator_init.sh").read_text()
    image = make_initiator_image(REPO_ROOT / "build" / "lab", ("virtio_net", "nvme_tcp"), init)
    with Guest(image, tmp_path_factory.mktemp("guest"), "ipv6=off") as started:
        print(f"Linux {image.release}, {shell(started, 'nvme version').splitlines()[0]}")
        yield started


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    return new_secret_file(tmp_path)


@pytest.fixture
def protected_card(tmp_path: Path, secret: Path) -> Iterator[Card]:
    options = [f"--dhchap-secret-file={secret}", "--handshake-timeout-ms=600000"]
    with Card(tmp_path, "127.0.0.1", extra=options) as card:
        yield card


def assert_kv_commands_work(namespace: Namespace) -> None:
    for size in SIZES:
        stored = namespace.store_random(size, size)
        assert namespace.retrieve(size, size) == (0, size)
        assert namespace.digest("/tmp/out", size) == stored, size

    size = 5001
    namespace.store_random(size, size)
    for buffer in (64, 16_384):
        assert namespace.retrieve(size, buffer) == (0, size), "DW0 is the size of the whole value"
        filled = min(size, buffer)
        assert namespace.digest("/tmp/out", filled) == namespace.digest("/tmp/in", filled), buffer

    assert namespace.send(EXIST, size)[0] == 0
    assert namespace.send(DELETE, size)[0] == 0
    assert namespace.send(EXIST, size)[0] == KEY_NOT_FOUND
    assert namespace.retrieve(size, size)[0] == KEY_NOT_FOUND
    assert namespace.send(EXIST, SIZES[0])[0] == 0


def test_without_digests(guest: Guest, tmp_path: Path) -> None:
    with Card(tmp_path, "127.0.0.1") as card, connected(guest, card) as namespace:
        assert_kv_commands_work(namespace)


def test_with_digests(guest: Guest, tmp_path: Path) -> None:
    with Card(tmp_path, "127.0.0.1", extra=["--digests=require"]) as card:
        assert guest.run(connect_command(card, ""))[0] != 0
        with connected(guest, card, DIGESTS) as namespace:
            assert_kv_commands_work(namespace)


def test_another_host_sees_the_same_keys_and_values(guest: Guest, tmp_path: Path) -> None:
    size = 100_001
    value = os.urandom(size)
    with Card(tmp_path, "127.0.0.1") as card, connected(guest, card) as namespace, card.host() as host:
        queue = host.queue()
        assert queue.store(key_bytes(1), value).code == 0
        assert namespace.retrieve(1, size) == (0, size)
        assert namespace.digest("/tmp/out", size) == hashlib.sha256(value).hexdigest()
        stored = namespace.store_random(2, size)
        assert hashlib.sha256(queue.retrieve(key_bytes(2), size).data).hexdigest() == stored


@pytest.mark.parametrize("mutual", [False, True], ids=["one-way", "mutual"])
def test_authentication(guest: Guest, protected_card: Card, secret: Path, mutual: bool) -> None:
    options = f"--dhchap-secret={secret.read_text().strip()}"
    if mutual:
        options += f" --dhchap-ctrl-secret={derived_secret(secret)} {DIGESTS}"
    with connected(guest, protected_card, options) as namespace:
        assert_kv_commands_work(namespace)


def test_a_cards_own_controller_secret(guest: Guest, tmp_path: Path, secret: Path) -> None:
    (tmp_path / "own").mkdir()
    own = new_secret_file(tmp_path / "own")
    files = [f"--dhchap-secret-file={secret}", f"--dhchap-ctrl-secret-file={own}"]
    options = f"--dhchap-secret={secret.read_text().strip()} --dhchap-ctrl-secret={own.read_text().strip()}"
    with Card(tmp_path, "127.0.0.1", extra=files) as card, connected(guest, card, options) as namespace:
        assert namespace.send(EXIST, 1)[0] == KEY_NOT_FOUND


@pytest.mark.parametrize(
    ("options", "kernel_message"),
    [
        ("", "no key"),
        ("--dhchap-secret={wrong}", "authentication failed"),
        ("--dhchap-secret={right} --dhchap-ctrl-secret={wrong}", "controller authentication failed"),
    ],
    ids=["no secret", "wrong host secret", "wrong controller secret"],
)
def test_refusal(guest: Guest, protected_card: Card, secret: Path, options: str, kernel_message: str) -> None:
    options = options.format(right=secret.read_text().strip(), wrong=new_card_key().strip())
    shell(guest, "dmesg -c >/dev/null")
    assert guest.run(connect_command(protected_card, options))[0] != 0
    assert kernel_message in shell(guest, "dmesg")
    assert shell(guest, "ls /sys/class/nvme-generic") == ""
