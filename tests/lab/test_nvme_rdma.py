"""Each end of the NVMe/RDMA transport against Linux and against a hostile peer, and the tools built on it."""

from __future__ import annotations

import ctypes
import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.health.card_cli import CardCli
from controlplane.health.identify import CardIdentifier, IdentifyError
from tests.support import roce
from tests.support.paths import REPO_ROOT
from tests.support.procs import Program, mark_logs, wait_until
from tests.support.roce import RDMA_PATH
from tests.support.softcard import Card, softcard_program

NVMET = Path("/sys/kernel/config/nvmet")
NVMET_PATH = replace(RDMA_PATH, trsvcid="4421")
NVMET_NQN = "nqn.2014-08.org.example:akv-lab"
NVMET_SERIAL = "AKVLAB01"
NVME_IOCTL_IO_CMD = 0xC0484E43
IDENTIFIER = CardIdentifier(timeout=60)


def run_native(suite: str, **variables: str) -> None:
    """Run one suite of tests/native/roce. Keyword arguments become AKV_LAB_* variables."""
    environment = {f"AKV_LAB_{name.upper()}": value for name, value in variables.items()}
    subprocess.run(
        [REPO_ROOT / "build/release/tests/native/roce_tests", f"--gtest_filter={suite}.*"],
        env={**os.environ, "AKV_LAB_TRADDR": RDMA_PATH.traddr, **environment},
        check=True,
    )


def configure(directory: Path, **attributes: str) -> Path:
    directory.mkdir()
    for name, value in attributes.items():
        (directory / name).write_text(value)
    return directory


@pytest.fixture(scope="module")
def nvmet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Export a block namespace from the kernel, and return the link that enables its port."""
    disk = tmp_path_factory.mktemp("nvmet") / "disk"
    disk.write_bytes(bytes(4 << 20))
    roce.run(f"losetup /dev/loop0 {disk}")
    subsystem = configure(NVMET / "subsystems" / NVMET_NQN, attr_serial=NVMET_SERIAL, attr_allow_any_host="1")
    configure(subsystem / "namespaces/1", device_path="/dev/loop0", enable="1")
    port = configure(
        NVMET / "ports/1",
        addr_trtype="rdma",
        addr_adrfam="ipv4",
        addr_traddr=NVMET_PATH.traddr,
        addr_trsvcid=NVMET_PATH.trsvcid,
    )
    link = port / "subsystems" / NVMET_NQN
    link.symlink_to(subsystem)
    yield link
    link.unlink()


@pytest.fixture
def card(tmp_path: Path) -> Iterator[Card]:
    with roce.start_card(tmp_path) as started:
        yield started


async def test_initiator_against_linux_target(nvmet: Path) -> None:
    assert (await IDENTIFIER.identify(NVMET_PATH, NVMET_NQN)).serial == NVMET_SERIAL
    run_native("Nvmet", trsvcid=NVMET_PATH.trsvcid, nqn=NVMET_NQN, port_link=str(nvmet))


def test_initiator_against_hostile_target() -> None:
    run_native("HostileTarget")


@pytest.fixture
def linux_controller(card: Card) -> Iterator[None]:
    Path("/dev/nvme-fabrics").write_text(f"transport=rdma,traddr={RDMA_PATH.traddr},nqn={card.nqn}")
    yield
    Path("/sys/class/nvme/nvme0/delete_controller").write_text("1")
    card.wait_connections(0)


@pytest.mark.usefixtures("linux_controller")
def test_card_against_linux_initiator() -> None:
    namespace = Path("/dev/ng0n1")
    wait_until(namespace.exists, "the namespace's character device")
    size = 100_000
    value, read_back = ctypes.create_string_buffer(os.urandom(size), size), ctypes.create_string_buffer(size)
    with namespace.open("r+b", buffering=0) as device:
        for opcode, buffer in ((0x01, value), (0x02, read_back)):  # Store, Retrieve
            # struct nvme_passthru_cmd: opcode, NSID, CDW2-3 (key), data, CDW10 (size), CDW11 (key length)
            command = struct.pack(
                "<B3xI8s8xQ4xIII24x", opcode, 1, b"key", ctypes.addressof(buffer), size, size, 3
            )
            assert fcntl.ioctl(device, NVME_IOCTL_IO_CMD, bytearray(command)) == 0
    assert read_back.raw == value.raw


async def test_card_against_hostile_host(card: Card) -> None:
    await IDENTIFIER.identify(RDMA_PATH, card.nqn)  # the first connection opens the devices
    card.wait_connections(0)
    descriptors = card.descriptors()
    run_native("HostileHost", trsvcid=RDMA_PATH.trsvcid)
    assert (await IDENTIFIER.identify(RDMA_PATH, card.nqn)).serial == card.serial
    card.wait_connections(0)
    wait_until(lambda: card.descriptors() <= descriptors, "the descriptors to be closed")


async def test_discovery_lists_and_identifies_both_paths(card: Card) -> None:
    command = [softcard_program(), "list", "--json", "--state-dir", str(card.state_dir)]
    [listed] = await CardCli(command, timeout=60).list_cards()
    assert set(listed.paths) == {RDMA_PATH, roce.tcp_path(card)}
    for path in listed.paths:
        assert (await IDENTIFIER.identify(path, listed.nqn)).serial == listed.serial
    with pytest.raises(IdentifyError, match="connection refused"):
        await IDENTIFIER.identify(replace(RDMA_PATH, trsvcid="9"), listed.nqn)


def test_card_follows_its_address_when_the_device_is_removed(card: Card) -> None:
    mark = mark_logs()
    # Soft RoCE finishes the removal only when the card has exited.
    removal = Program(["rdma", "link", "delete", "rxe1"], name="rdma")
    card.wait_event("listener_lost", after=mark)
    roce.run(f"ip address delete {RDMA_PATH.traddr}/24 dev roce1")
    roce.run(f"ip address add {RDMA_PATH.traddr}/24 dev roce0")
    try:
        card.wait_event("listener_restored", after=mark)
    finally:
        card.stop()
        removal.wait_exit()
        roce.run(f"ip address delete {RDMA_PATH.traddr}/24 dev roce0")
        roce.run(f"ip address add {RDMA_PATH.traddr}/24 dev roce1")
        roce.run("rdma link add rxe1 type rxe netdev roce1")
        roce.restore_link()
