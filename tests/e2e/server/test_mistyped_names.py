"""A clear of a name that no client has used, and a `--dir` that is not a server's directory."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import akv_client
import pytest

from dataplane.namespaces import NAMES_FILE
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT
from tests.support.blocks import store_blocks
from tests.support.procs import wait_until
from tests.support.server_user import RunningServer, ServerUser, peer_options

SMALL = "--capacity=64M"


@pytest.fixture
def user(short_path: Path) -> ServerUser:
    short_path.chmod(0o755)
    return ServerUser(short_path / "user")


def use(server: RunningServer, namespace: str, tenant: str | None = None, *, stores: bool = True) -> None:
    """Use a name. Without `stores`, the cards have none of its blocks, as after an eviction."""
    socket = server.directory / "gateway.sock"
    with akv_client.connect(socket, namespace=namespace, strict=True, timeout=60) as client:
        view = client.for_tenant(tenant) if tenant else client
        if stores:
            store_blocks(view, 2)
        else:
            view.match_prefix(["absent"])


def clear(user: ServerUser, *arguments: object) -> dict[str, Any]:
    result = user.akv("namespace", "clear", "--json", *arguments)
    document = json.loads(result.stdout)
    assert result.returncode == (document["used"] is False), result.stderr
    assert document["cleared"] > 0
    return dict(document)


def similar(user: ServerUser, *arguments: object) -> list[tuple[str, str | None]]:
    document = clear(user, *arguments)
    assert document["used"] is False, document
    return [(row["name"], row["tenant"]) for row in document["similar_names"]]


def test_only_a_name_without_any_use_fails_on_a_running_and_on_a_stopped_server(user: ServerUser) -> None:
    def check() -> None:
        assert similar(user, "chatt") == [("chat", None)]
        assert similar(user, "chatts") == [("chat", None)], "an earlier typo is no suggestion"
        assert similar(user, "chat", "--tenant", "acne") == [("chat", "acme")]
        assert clear(user, "chat", "--tenant", "acme")["used"]
        assert clear(user, "idle")["used"]

    with user.serve(SMALL) as server:
        use(server, "chat", "acme")
        use(server, "idle", stores=False)
        refused = user.akv("namespace", "clear", "chatt", "--tenant", "acme")
        assert (refused.returncode, refused.stdout) == (1, "")
        assert "similar namespaces: 'chat'" in refused.stderr
        check()
    check()
    with user.serve():
        check()


def test_blocks_without_names_let_every_clear_succeed(user: ServerUser) -> None:
    with user.serve(SMALL) as server:
        use(server, "earlier")
    (user.directory / "server" / NAMES_FILE).unlink()  # An earlier release saved no names.
    assert clear(user, "typo")["used"] is None
    with user.serve() as server:
        use(server, "later")
    assert clear(user, "earlier")["used"] is None
    with user.serve():
        assert clear(user, "earlier")["used"]
        assert similar(user, "earlies") == [("earlier", None)]
    assert clear(user, "earlier")["used"] is None


def test_a_name_that_only_a_peer_has_served_is_known(user: ServerUser, loopback_net: LoopbackNet) -> None:
    peer = ServerUser(user.home.with_name("peer"))
    addresses = [loopback_net.host(1), loopback_net.host(2)]
    with peer.serve(SMALL, *peer_options(peer, *reversed(addresses))) as second:
        use(second, "chat")
        use(second, "batch", "acme", stores=False)
        names = second.directory / "server" / NAMES_FILE
        wait_until(lambda: "acme" in names.read_text(), "the peer to publish its names", START_TIMEOUT)
        with user.serve(SMALL, *peer_options(user, *addresses)) as first:
            first.wait_for_peer()
            second.wait_for_peer()
            assert clear(user, "chat")["used"]
            assert clear(user, "batch", "--tenant", "acme")["used"]
            assert similar(user, "bach") == similar(peer, "bach") == [("batch", None)]


def test_the_directory_of_a_drive_is_not_taken_for_a_stopped_cache(user: ServerUser) -> None:
    drive = user.folder("drive")
    with user.serve(SMALL, drive):
        status = user.akv("status", "--dir", drive)
        assert (status.returncode, status.stdout) == (3, "")
        assert "is a drive of a cache" in status.stderr
        assert "is a drive of a cache" in user.akv("remove", "--dir", drive).stdout
        assert "holds no cache" in user.akv("status", "--dir", user.directory / "engines").stderr
    for options in ((), ("--json",), ("--dir", user.directory)):
        status = user.akv("status", *options)
        assert (status.returncode, status.stderr) == (3, "")
        assert "stopped" in status.stdout
    assert "is stopped" in user.akv("stats", "--dir", user.directory).stderr
