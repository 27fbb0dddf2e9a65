"""`akv serve` with its default directory and ports, beside other users and hosts, and in a user namespace."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

import akv_client
import psutil
import pytest

from tests.support.akv_command import START_TIMEOUT, processes_using
from tests.support.blocks import count_hits, store_blocks
from tests.support.other_user import open_to_others
from tests.support.procs import START, Program, python_environment, python_module, wait_until
from tests.support.user_namespace import ENROOT, USER, in_user_namespace
from tests.support.volume import network_mount

pytestmark = pytest.mark.root

SERVE = ("serve", "--capacity=16M")


def make_home(parent: Path, uid: int) -> Path:
    parent.chmod(0o755)
    home = parent / str(uid)
    home.mkdir()
    os.chown(home, uid, uid)
    return home


def as_user(uid: int, host: str = "node") -> list[str]:
    on_host = ("unshare", "--uts", "sh", "-ec", f'hostname {host}; exec "$@"', "host")
    return [*on_host, "setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]


def akv(launcher: Sequence[str], home: Path, *arguments: object) -> Program:
    environment = python_environment({"HOME": str(home), "XDG_CACHE_HOME": ""})
    command = [*open_to_others(), *launcher, *python_module("akv.cli", *arguments)]
    return Program(command, name="akv", env=environment)


def connect(home: Path, host: str) -> akv_client.Client:
    path = home / f".cache/akv/server-{host}/gateway.sock"
    return akv_client.connect(path, namespace="test", timeout=60)


def wait_for_hits(client: akv_client.Client, blocks: dict[bytes, bytes]) -> None:
    wait_until(lambda: count_hits(client, blocks) == len(blocks), "all blocks hit", START_TIMEOUT)


def test_root_of_a_user_namespace_is_served_like_its_user(short_path: Path) -> None:
    """Threat model: a local user cannot make `akv serve` in a user namespace keep its state in a directory of
    an unmapped user.
    """
    home = make_home(short_path, USER)
    container = ["unshare", "--uts", "sh", "-ec", 'hostname node; exec "$@"', "host"]
    container += ["env", "SUDO_GID=1000", *in_user_namespace(ENROOT)]
    with akv(container, home, *SERVE) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with connect(home, "node") as client:
            wait_for_hits(client, store_blocks(client, 4))
    foreign = make_home(short_path, USER + 1)
    foreign.chmod(0o777)
    with akv(container, home, *SERVE, "--dir", foreign) as refused:
        assert refused.wait_exit(START_TIMEOUT) == 2
        assert f"{foreign} belongs to a user outside this user namespace" in refused.read_log()


def test_users_start_at_once_and_keep_their_ports(short_path: Path) -> None:
    """Threat model: a local user cannot take a loopback port that `akv serve` has chosen for a card or its
    gateway, even while that process restarts.
    """
    homes = {uid: make_home(short_path, uid) for uid in range(USER, USER + 3)}
    with ExitStack() as stack:
        servers = [stack.enter_context(akv(as_user(uid), home, *SERVE)) for uid, home in homes.items()]
        for server in servers:
            server.wait_line("Ready", START_TIMEOUT, after=START)
            assert "Process is down" not in server.read_log()
        urls = {server.wait_line("Metrics:", after=START).split()[1] for server in servers}
        assert len(urls) == len(servers)
        for url in urls:
            urlopen(url, timeout=60).close()

        client = stack.enter_context(connect(homes[USER], "node"))
        children = psutil.Process(servers[0].pid).children()
        sockets = [
            (child, entry) for child in children if is_daemon(child) for entry in child.net_connections()
        ]
        listeners = {entry.laddr: child for child, entry in sockets if entry.status == psutil.CONN_LISTEN}
        assert len(listeners) == 2  # The card, and the probes of the dataplane.
        for address, child in listeners.items():
            child.kill()
            child.wait(60)
            with pytest.raises(OSError, match="in use"):
                socket.create_server(address, reuse_port=True)
        stored = [akv_client.Status.OK]
        wait_until(lambda: client.put(["key"], [b"value"]) == stored, "a block is stored", START_TIMEOUT)


def is_daemon(process: psutil.Process) -> bool:
    try:
        return not {"serve", "--config"}.isdisjoint(process.cmdline())
    except psutil.NoSuchProcess:
        return False


@pytest.mark.programs("bindfs")
def test_hosts_share_a_home_directory_and_a_renamed_host_keeps_its_blocks(short_path: Path) -> None:
    home = make_home(short_path, USER)
    with ExitStack() as stack:

        def serve(host: str, mount: Path) -> tuple[Program, akv_client.Client]:
            server = stack.enter_context(akv(as_user(USER, host), mount, *SERVE))
            server.wait_line("Ready", START_TIMEOUT, after=START)
            return server, stack.enter_context(connect(mount, host))

        first_home = stack.enter_context(network_mount(home, "a"))
        second_home = stack.enter_context(network_mount(home, "b"))
        first, client = serve("first", first_home)
        blocks = store_blocks(client, 4)
        second, client = serve("second", second_home)
        assert count_hits(client, blocks) == 0
        with akv(as_user(USER, "second"), second_home, "status") as status:
            status.wait_line(second.wait_line("Card:", after=START).split()[1], START_TIMEOUT, after=START)
        taken = second_home / ".cache/akv/server-first"
        with akv(as_user(USER, "second"), second_home, *SERVE, "--dir", taken) as refused:
            assert refused.wait_exit(START_TIMEOUT) == 2
            assert "on the host first" in refused.read_log()

        first.kill()
        wait_until(lambda: not processes_using(first_home / ".cache"), "its processes have ended")
        _, client = serve("renamed", first_home)
        wait_for_hits(client, blocks)
