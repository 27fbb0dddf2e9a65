"""Shared memory after its session has ended: the gateway seals nothing more, and the client gets it back."""

import mmap
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from akv_client import AuthenticationError, Client, Completion, Status
from akv_client._protocol import wire

from tests.support.blocks import KIB, MISS, random_keys, region_buffers
from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_proxy import GatewayProxy, patch_frame
from tests.support.procs import START, Program, mark_logs, wait_until
from tests.support.softcard import Card

SECRET = bytes(range(32))
SECRETS = {"default": SECRET, "other": SECRET}
BLOCKS = 64
BLOCK_BYTES = 256 * KIB

# Submits a PUT of the whole file on SIGUSR1. Its child skips Python's fork handlers, so it keeps the socket.
WRITER = f"""
import ctypes, mmap, os, signal, sys, time, akv_client
socket, path, ending, child = sys.argv[1:]
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
client = akv_client.connect(socket, namespace="default", secret={SECRET!r}, timeout=60, connect_timeout=60)
view = client.register(mmap.mmap(os.open(path, os.O_RDWR), 0)).view
assert client.stats()
if child == "child" and ctypes.PyDLL(None).fork() == 0:
    os.setsid()
    os.closerange(0, 3)
    while os.path.exists(path):
        time.sleep(0.1)
    os._exit(0)
print("registered", flush=True)
signal.sigwait([signal.SIGUSR1])
starts = range(0, len(view), {BLOCK_BYTES})
client.submit_put([path + str(at) for at in starts], [view[at : at + {BLOCK_BYTES}] for at in starts])
while client.counters["direct_values"] < len(starts):
    time.sleep(0.01)
client.exists([])  # Returns after the I/O thread has sent the last frame.
if ending == "closed":
    client.close()
print("sent", flush=True)
signal.pause()
"""


def write_secrets(path: Path, secrets: Mapping[str, bytes]) -> None:
    draft = path.with_suffix(".new")
    draft.touch(0o600)
    draft.write_text("".join(f'{name}: "{secret.hex()}"\n' for name, secret in secrets.items()))
    draft.rename(path)


def change_secrets(dataplane: Dataplane, secrets: Mapping[str, bytes]) -> None:
    write_secrets(Path(dataplane.settings["namespace_secrets"]), secrets)
    dataplane.running.send_signal(signal.SIGHUP)


def wait_at_card(card: Card, commands: int) -> None:
    wait_until(lambda: card.hits() >= commands, "the commands to reach the card")


def wait_for_session(client: Client, number: int) -> None:
    wait_until(lambda: client.counters["sessions"] == number, f"session {number}")


@pytest.fixture
def card(tmp_path: Path) -> Iterator[Card]:
    with Card(tmp_path, "127.0.0.1") as started:
        yield started


@pytest.fixture(scope="module")
def process(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    directory = tmp_path_factory.mktemp("gateway")
    secrets = directory / "secrets.yaml"
    write_secrets(secrets, SECRETS)
    with Dataplane(
        directory, namespace_secrets=str(secrets), thread_pool_size=2, io_timeout_ms=120_000
    ) as started:
        yield started


@pytest.fixture
def dataplane(process: Dataplane, card: Card) -> Iterator[Dataplane]:
    process.apply([TestCard.of(card)])
    yield process
    process.apply([])


@pytest.mark.parametrize(("ending", "child"), [("killed", "alone"), ("killed", "child"), ("closed", "child")])
def test_queued_put_never_stores_what_the_next_owner_wrote(
    dataplane: Dataplane, ending: str, child: str
) -> None:
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as file:
        file.write(b"a" * BLOCKS * BLOCK_BYTES)
        file.flush()
        command = [sys.executable, "-c", WRITER, str(dataplane.client_socket), file.name, ending, child]
        with Program(command) as writer, mmap.mmap(file.fileno(), 0) as memory:
            writer.wait_line("registered", after=START)
            with dataplane.suspended():
                mark = mark_logs()
                writer.send_signal(signal.SIGUSR1)
                writer.wait_line("sent", after=mark)
                if ending == "killed":
                    writer.kill()
                memory[:] = b"b" * len(memory)
            dataplane.wait_counter("region_bytes", 0)
            with dataplane.client(secret=SECRET) as reader:
                keys = [f"{file.name}{start}" for start in range(0, len(memory), BLOCK_BYTES)]
                assert sum(reader.exists(keys)) == 0


@pytest.mark.parametrize(
    "revoked", [SECRETS | {"default": bytes(32)}, {"other": SECRET}], ids=["changed", "removed"]
)
def test_buffers_return_while_the_secret_is_refused(
    dataplane: Dataplane, card: Card, revoked: dict[str, bytes]
) -> None:
    with dataplane.client(secret=SECRET, strict=False) as client:
        target, source = region_buffers(client, 2, 5000)
        card.fault("store", "hang")
        card.fault("retrieve", "hang")
        get = client.submit_get(["key"], [target])
        put = client.submit_put(random_keys(1), [source])
        wait_at_card(card, 2)
        change_secrets(dataplane, revoked)
        try:
            wait_until(lambda: isinstance(client.last_error, AuthenticationError), "a refused handshake")
            assert (get.result(), put.result()) == ([MISS], [Status.NOT_STORED])
            assert set(client.poll()) == {Completion(get, False), Completion(put, False)}
            card.kill()
            wait_until(lambda: get.released and put.released, "the release")
            assert set(client.poll()) == {Completion(get, True), Completion(put, True)}
        finally:
            change_secrets(dataplane, SECRETS)
            wait_for_session(client, 2)
        assert not client.is_busy([target, source])


def test_buffers_of_several_lost_sessions_wait_for_the_card(
    dataplane: Dataplane, card: Card, short_path: Path
) -> None:
    with (
        GatewayProxy(short_path / "proxy.sock", dataplane.client_socket) as proxy,
        dataplane.client(socket=proxy.path, secret=SECRET, strict=False) as client,
    ):
        buffers = region_buffers(client, 3, 5000)
        card.fault("retrieve", "hang")
        for session, buffer in enumerate(buffers, 1):
            hanging = card.hits()
            client.submit_get(["key"], [buffer])
            wait_at_card(card, hanging + 1)
            proxy.rewrites[wire.STATS] = lambda frame: patch_frame(frame, magic=b"XXXX")
            assert client.stats() == {}
            wait_for_session(client, session + 1)
        assert all(map(client.is_busy, buffers))
        assert client.put(["a", "b"], [buffers[0], b"x"]) == [Status.NOT_STORED, Status.OK]
        card.kill()
        wait_until(lambda: not client.is_busy(buffers), "the release")


def test_buffers_of_a_closed_client_return(dataplane: Dataplane, card: Card) -> None:
    with dataplane.client(secret=SECRET, strict=False) as client:
        [buffer] = region_buffers(client, 1, 5000)
        card.fault("retrieve", "hang")
        request = client.submit_get(["key"], [buffer])
        wait_at_card(card, 1)
    dataplane.wait_counter("sessions", 0)
    assert client.is_busy(buffer)
    card.kill()
    wait_until(lambda: request.released, "the release")
    assert not client.is_busy(buffer)
