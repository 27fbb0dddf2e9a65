"""Servers that run `akv serve --peers` in network namespaces, and verified chats on them."""

from __future__ import annotations

import hashlib
import io
import json
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import akv_client
import psutil
from akv_client import Client, Status
from prometheus_client.parser import text_string_to_metric_families

from tests.hosts import HostNetwork, NetHost, host_network
from tests.support.akv_command import START_TIMEOUT, run_akv
from tests.support.procs import START, Program, python_module, wait_until
from tests.support.server_user import token_in

NAMESPACE = "chats"
# A silent peer is forgotten after up to three minutes.
_WAIT_SECONDS = 400.0
_POLL_SECONDS = 0.5
_FETCH = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode())"


@dataclass(frozen=True)
class Chat:
    """A chain of blocks whose values follow from their keys."""

    blocks: int = 4
    block_bytes: int = 1 << 20
    name: str = field(default_factory=secrets.token_hex)

    @property
    def keys(self) -> list[str]:
        return [f"{self.name[:32]}-{number}" for number in range(self.blocks)]

    def value(self, key: str) -> bytes:
        return hashlib.sha256(key.encode()).digest() * (self.block_bytes // 32)

    def store(self, client: Client, start: int = 0) -> None:
        for number, key in list(enumerate(self.keys))[start:]:
            client.put([key], [self.value(key)], prefix=self.keys[:number])

    def restore(self, client: Client) -> int:
        """Read the stored prefix, assert that its values are right, and return its number of blocks."""
        found = client.match_prefix(self.keys)
        buffer = bytearray(self.block_bytes)
        for number, key in enumerate(self.keys[:found]):
            if client.get([key], [buffer])[0].status != Status.OK:
                return number
            is_right = buffer == self.value(key)
            assert is_right, f"wrong block {key}"
        return found


class PeerServer:
    """One `akv serve`. Its sockets are reachable from outside its network namespace."""

    # A command prefix, such as `Build.launcher`, for the next start.
    launcher: Sequence[str] = ()

    def __init__(self, host: NetHost, directory: Path, cleanup: ExitStack) -> None:
        self.host = host
        self.directory = directory
        self._cleanup = cleanup
        # With --dir, the server needs a further loopback address. The hosts' own route is more specific.
        route = ["ip", "route", "add", "local", "127.0.0.0/8", "dev", "lo", "table", "main"]
        subprocess.run(replace(host, etc=None).command(route), check=True, timeout=START_TIMEOUT)

    def start(self, *options: object) -> None:
        command = [*self.launcher, *python_module("akv.cli", "serve", "--dir", self.directory, *options)]
        self.program = self._cleanup.enter_context(Program(self.host.command(command), name=self.host.name))
        self.program.wait_line("Ready.", START_TIMEOUT, after=START)

    def start_discarding(self, *options: object) -> None:
        """Start with options that the server first refuses, and confirm that its blocks are discarded."""
        command = python_module("akv.cli", "serve", "--dir", self.directory, *options)
        with Program(self.host.command(command), name=self.host.name) as refused:
            assert refused.wait_exit(START_TIMEOUT) == 2
        self.start(*options, token_in(refused.tail()))

    def stop(self) -> None:
        self.program.send_signal(signal.SIGTERM)
        assert self.program.wait_exit(START_TIMEOUT) == 0

    def signal_all(self, number: int) -> None:
        parent = psutil.Process(self.program.pid)
        for process in [parent, *parent.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def connect(self, namespace: str = NAMESPACE, secret: bytes | None = None) -> Client:
        socket = str(self.directory / "gateway.sock")
        return akv_client.connect(socket, namespace=namespace, secret=secret, timeout=30.0)

    def store(self, namespace: str = NAMESPACE) -> Chat:
        chat = Chat()
        with self.connect(namespace) as client:
            chat.store(client)
        return chat

    def restore(self, chat: Chat, namespace: str = NAMESPACE) -> int:
        with self.connect(namespace) as client:
            return chat.restore(client)

    def wait_restored(self, chat: Chat, namespace: str = NAMESPACE) -> None:
        """Wait for a full hit. On a busy machine, a lookup may give up on a peer after 100 ms."""
        wait_until(lambda: self.restore(chat, namespace) == chat.blocks, "a full hit", START_TIMEOUT)

    def wait_copied(self, chat: Chat) -> None:
        """Read a peer's chat, and wait until the gateway has copied it to this server's card."""
        self.wait_restored(chat)
        with self.connect() as client:
            wait_until(lambda: not client.stats()["prefix_copies_pending"], "the copies")

    def akv(self, *command: str) -> tuple[object, str]:
        with redirect_stdout(io.StringIO()) as output:
            code = run_akv(*command, "--dir", self.directory, "--timeout=60")
        return code, output.getvalue()

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.akv("status", "--json")[1]))

    def metric(self, name: str, **labels: str) -> float | None:
        """Return a sample of /metrics, which only the server's own network namespace can reach."""
        url = self.program.wait_line("Metrics:", after=START).split()[1]
        command = self.host.command([sys.executable, "-c", _FETCH, url])
        text = subprocess.check_output(command, text=True, timeout=START_TIMEOUT)
        samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
        return next(
            (sample.value for sample in samples if (sample.name, sample.labels) == (name, labels)), None
        )

    def wait_peers(self, states: dict[PeerServer, str]) -> None:
        """Wait until `akv status` lists exactly these peers, in these states."""
        expected = {server.host.address: state for server, state in states.items()}

        def is_listed() -> bool:
            return {peer["address"]: peer["state"] for peer in self.status()["peers"]} == expected

        what = f"{self.host.name} to list {expected}"
        wait_until(is_listed, what, _WAIT_SECONDS, every=_POLL_SECONDS, processes=[self.program])

    def wait_alarm(self, name: str) -> dict[str, str]:
        """Wait until `akv status` lists an alarm, and return the alarm."""

        def find() -> dict[str, str] | None:
            return next((alarm for alarm in self.status()["alarms"] if alarm["name"] == name), None)

        return wait_until(
            find, f"the alarm {name}", _WAIT_SECONDS, every=_POLL_SECONDS, processes=[self.program]
        )

    def received_bytes(self) -> int:
        counters = Path(f"/proc/{self.program.pid}/net/dev").read_text()
        return int(counters.partition("eth0:")[2].split()[0])


class PeerGroup:
    """Stopped servers named gpu1, gpu2 and so on. `options` makes a server share with the others."""

    def __init__(self, network: HostNetwork, directory: Path, count: int, cleanup: ExitStack) -> None:
        self.network = network
        self._hosts_file = directory / "hosts"
        names = [f"gpu{number + 1}" for number in range(count)]
        self.servers = [PeerServer(network.add(name), directory / name, cleanup) for name in names]
        self.options = ["--peers", ",".join(names), "--secret", str(new_secret(directory / "secret"))]
        # No host has the name server's address, so a name that is not in the hosts file times out.
        (directory / "resolv.conf").write_text(f"nameserver {network.net.host(250)}\n")
        self.publish_names()

    def publish_names(self) -> None:
        lines = (f"{server.host.address} {server.host.name}\n" for server in self.servers)
        self._hosts_file.write_text("".join(lines))

    def break_dns(self) -> None:
        self._hosts_file.write_text("")

    def move(self, server: PeerServer, number: int) -> None:
        server.host = self.network.move(server.host, self.network.net.host(number))
        self.publish_names()

    def start(self, *options: str) -> None:
        for server in self.servers:
            server.start(*self.options, *options)
        self.wait_connected()

    def wait_connected(self) -> None:
        for server in self.servers:
            server.wait_peers({other: "connected" for other in self.servers if other is not server})


def new_secret(file: Path) -> Path:
    file.touch(0o600)
    file.write_text(secrets.token_hex(32) + "\n")
    return file


@contextmanager
def peer_group(directory: Path, count: int) -> Iterator[PeerGroup]:
    with host_network(directory) as network, ExitStack() as cleanup:
        yield PeerGroup(network, directory, count, cleanup)
