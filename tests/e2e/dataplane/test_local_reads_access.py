"""The hosts to which a card passes its drives, and the path that the others take."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import resource
import shutil
import socket
import struct
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from controlplane.model.nvme import new_card_key
from tests.hosts import HostNetwork, namespace_skip_reason
from tests.support.blocks import MIB
from tests.support.dataplane import Dataplane
from tests.support.lingering import give_away, lingering_socket
from tests.support.local_reads import (
    PAGE,
    Rig,
    canary_buffer,
    hits,
    local_rig,
    metric,
    store,
    wait_local_reads,
)
from tests.support.nvme_tcp import Host, Queue
from tests.support.other_user import open_to_others
from tests.support.procs import DEFAULT_TIMEOUT, GUARD, mark_logs
from tests.support.softcard import Card
from tests.support.tenant_values import ALICE

# A change of user clears the parent-death signal, so the guard sets it again.
AS_NOBODY = (*GUARD, "--reuid=65534", "--regid=65534", "--clear-groups")
# LocalOffer in dataplane/core/nvme/local_io.hpp, and its place in Identify Namespace.
OFFER = struct.Struct("<8s8x16s16s16s")
OFFER_AT = 3920
IDENTIFY_KV_NAMESPACE = {"cns": 5, "nsid": 1, "csi": 1}


@dataclass(frozen=True)
class Ticket:
    socket_name: bytes
    proof: bytes
    cntlid: int
    qid: int = 1

    @classmethod
    def of(cls, host: Host) -> Ticket:
        data = host.admin.identify(**IDENTIFY_KV_NAMESPACE).data
        signature, socket_name, proof, _ = OFFER.unpack_from(data, OFFER_AT)
        assert signature == b"AKVREADS"
        return cls(socket_name, proof, host.cntlid)

    def connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        connection.settimeout(DEFAULT_TIMEOUT)
        connection.connect(f"\0akv-card-{uuid.UUID(bytes=self.socket_name)}")
        return connection

    @contextmanager
    def present(self) -> Iterator[list[int]]:
        """Yield the descriptors with which the card answers."""
        with self.connect() as connection:
            connection.send(struct.pack("<16sHH", self.proof, self.cntlid, self.qid))
            _, descriptors, _, _ = socket.recv_fds(connection, 100, 32)
            try:
                yield descriptors
            finally:
                for descriptor in descriptors:
                    os.close(descriptor)

    def granted(self) -> int:
        with self.present() as descriptors:
            return len(descriptors)


def local_gets_of_a_hit(rig: Rig, gateway: Dataplane, card: Card) -> int:
    client = rig.client(gateway, ALICE)
    assert hits(client, ALICE, store(client, ALICE), canary_buffer(client))
    return metric(gateway, card, "local_gets_total")


@pytest.mark.parametrize("kind", ["files", pytest.param("devices", marks=pytest.mark.root)])
def test_passed_descriptors_are_read_only(rig: Rig, kind: str) -> None:
    drives = rig.files(3) if kind == "files" else rig.loop_devices(3)
    with rig.card(drives).host() as host, mmap.mmap(-1, PAGE) as page:
        host.queue()
        with Ticket.of(host).present() as descriptors:
            assert {os.fstat(fd).st_ino for fd in descriptors} == {drive.stat().st_ino for drive in drives}
            for descriptor in descriptors:
                flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
                assert flags & (os.O_ACCMODE | os.O_DIRECT) == os.O_RDONLY | os.O_DIRECT
                assert os.preadv(descriptor, [page], 0) == PAGE
                with pytest.raises(OSError, check=lambda error: error.errno == errno.EBADF):
                    os.pwrite(descriptor, page, 0)


def test_wrong_ticket_gets_no_descriptor(rig: Rig) -> None:
    """Threat model: a local user cannot obtain the drives' file descriptors without the secret of an
    authenticated NVMe controller.
    """
    card = rig.card(rig.files(2))
    with card.host() as host, card.host() as other:
        host.queue()
        other.queue()
        ticket, others_ticket = Ticket.of(host), Ticket.of(other)
        flipped = ticket.proof[:-1] + bytes([ticket.proof[-1] ^ 1])
        for proof in (bytes(16), flipped, ticket.socket_name, others_ticket.proof):
            assert replace(ticket, proof=proof).granted() == 0
        assert replace(ticket, qid=2).granted() == 0
        assert card.stats()["local_readers"] == 0
        assert ticket.granted() == 2
    card.wait_connections(0)
    assert others_ticket.granted() == 0, "a ticket ends with its controller"


@pytest.mark.parametrize("in_backlog", [False, True])
def test_strangers_lingering_socket_does_not_block_the_card(rig: Rig, in_backlog: bool) -> None:
    """Threat model: a local user cannot block the card by passing it a file descriptor."""
    card = rig.card(rig.files(1))
    with card.host() as host, ExitStack() as stack:
        ticket = Ticket.of(host)
        if in_backlog:
            resource.prlimit(card.pid, resource.RLIMIT_NOFILE, (3, 3))
        mark = mark_logs()
        card.suspend()
        with ticket.connect() as connection:
            give_away(connection, bytes(20), [lingering_socket(stack)])
        card.resume()
        if not in_backlog:
            card.wait_event("local_reader_refused", after=mark)
        assert Ticket.of(host) == ticket
        assert card.stop() == 0


def test_refused_gateway_asks_again(rig: Rig) -> None:
    card = rig.card(rig.files(32))
    limits = resource.prlimit(card.pid, resource.RLIMIT_NOFILE)
    # This leaves room for the gateway's connections, but not to open all drives again.
    resource.prlimit(card.pid, resource.RLIMIT_NOFILE, (card.descriptors() + 24, limits[1]))
    gateway = rig.gateway(card, expect="refused")
    resource.prlimit(card.pid, resource.RLIMIT_NOFILE, limits)
    wait_local_reads(gateway, card, "on")
    assert metric(gateway, card, "reconnects_total") == 0


def test_queues_beyond_the_cards_limit_are_refused_and_still_hit(rig: Rig) -> None:
    card = rig.card(rig.files(16), launcher=["prlimit", "--nofile=256"])
    gateway = rig.gateway(card, expect="refused", thread_pool_size=8)
    local_gets_of_a_hit(rig, gateway, card)
    assert card.stats()["local_readers"] <= 3


def test_host_gets_no_ticket_before_it_authenticates(rig: Rig) -> None:
    """Threat model: a local user cannot obtain the drives' file descriptors without the secret of an
    authenticated NVMe controller.
    """
    secret = rig.directory / "secret"
    secret.touch(0o600)
    secret.write_text(new_card_key())
    card = rig.card(rig.files(1), f"--dhchap-secret-file={secret}")
    with Queue(card.address) as admin:
        admin.connect(card.nqn)
        admin.property_set(0x14, 0x460061)
        refusal = admin.identify(**IDENTIFY_KV_NAMESPACE)
    assert refusal.code != 0
    assert refusal.data == b""


@pytest.mark.root
@pytest.mark.parametrize(("has_secret", "status"), [(False, "refused"), (True, "on")])
def test_gateway_of_another_user_needs_the_cards_secret(rig: Rig, has_secret: bool, status: str) -> None:
    home = rig.directory / "gateway1"
    home.mkdir()
    secret = home / "secret"
    secret.touch(0o600)
    secret.write_text(new_card_key())
    rig.directory.chmod(0o755)
    for path in (home, secret):
        shutil.chown(path, 65534)
    [drive] = rig.files(1)
    card = rig.card([drive], *([f"--dhchap-secret-file={secret}"] if has_secret else []), capacity=64 * MIB)
    assert drive.stat().st_mode & 0o077 == 0
    settings = {"dhchap_secret_file": str(secret)} if has_secret else {}
    gateway = rig.gateway(card, launcher=[*open_to_others(), *AS_NOBODY], expect=status, **settings)
    assert local_gets_of_a_hit(rig, gateway, card) == has_secret
    assert (card.stats()["local_readers"] > 0) == has_secret


@pytest.mark.root
@pytest.mark.unavailable(namespace_skip_reason())
def test_gateway_in_another_network_namespace_is_remote(short_path: Path) -> None:
    with HostNetwork() as network, local_rig(short_path, network.net) as rig:
        gateway_host, card_host = network.add("gateway"), network.add("card")
        card = rig.card(rig.files(1), launcher=card_host.command(["env"]))
        gateway = rig.gateway(card, launcher=gateway_host.command(["env"]), expect="remote")
        assert local_gets_of_a_hit(rig, gateway, card) == 0
        assert card.stats()["local_readers"] == 0
