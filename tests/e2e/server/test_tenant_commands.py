"""Tenants' figures in the commands' output, and clears on a running and on a stopped server."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import akv_client
import pytest
from akv_client import TokenSource

from clustercli.dashboard.state import DashboardState
from clustercli.session import Output, Session
from clustercli.target import Target
from controlplane.model.namespace_names import TENANT_SEPARATOR, Clear, full_name
from dataplane.saved_generations import GENERATIONS_FILE, GenerationsFile, SavedGenerations
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, processes_using, start_akv_as_nobody
from tests.support.blocks import MIB, count_hits, store_blocks
from tests.support.other_user import open_to_others
from tests.support.procs import START, python_module, wait_until
from tests.support.server_user import BLOCKS, JOB, RunningServer, ServerUser, peer_options

SMALL = "--capacity=64M"
# The empty name stands for the requests without a tenant.
TENANTS = ("", "acme", "globex")
Blocks = dict[str, dict[bytes, bytes]]


@pytest.fixture
def user(short_path: Path) -> ServerUser:
    short_path.chmod(0o755)
    return ServerUser(short_path / "user")


@contextmanager
def clients(directory: Path) -> Iterator[dict[str, akv_client.Client]]:
    with akv_client.connect(directory / "gateway.sock", namespace="chat", strict=True, timeout=60) as client:
        yield {tenant: client.for_tenant(tenant) if tenant else client for tenant in TENANTS}


def store(server: RunningServer) -> Blocks:
    with clients(server.directory) as views:
        return {tenant: store_blocks(view, 2, MIB) for tenant, view in views.items()}


def hitting(server: RunningServer, blocks: Blocks) -> set[str]:
    with clients(server.directory) as views:
        return {tenant for tenant, view in views.items() if count_hits(view, blocks[tenant])}


def output(user: ServerUser, *arguments: object) -> str:
    result = user.akv(*arguments)
    assert result.returncode == 0, result.stderr
    assert not any(form in result.stdout for form in (TENANT_SEPARATOR, r"\x1f", r"\u001f"))
    return result.stdout


def document(user: ServerUser, *arguments: object) -> Any:
    return json.loads(output(user, *arguments, "--json"))


async def wait_on_dashboard(state: DashboardState, *cells: str) -> None:
    async with asyncio.timeout(START_TIMEOUT):
        while True:
            tenants = json.dumps(await state.read()).partition('"Tenants"')[2].partition('"id": "cards"')[0]
            if all(cell in tenants for cell in cells):
                return
            await asyncio.sleep(0.5)


def test_the_commands_and_the_metrics_show_each_tenant_and_count_it_once(
    user: ServerUser, loopback_net: LoopbackNet
) -> None:
    address = f"{loopback_net.host(1)}:9557"
    with user.serve(SMALL, f"--metrics={address}") as server, clients(server.directory) as views:
        for tokens, view in zip((1, 10, 100), views.values(), strict=True):
            store_blocks(view, 2, MIB)
            view.count_prompt_tokens({TokenSource.OWN_CARD: tokens, TokenSource.COMPUTED: 2 * tokens})
            view.count_saved_prefill(tokens)

        def figures(*command: str) -> dict[str, tuple[float, ...]]:
            return {
                row["tenant"]: (
                    (row["used_bytes"] or 0) // MIB,
                    row["prompt_tokens"]["computed"],
                    row["saved_prefill_seconds"],
                )
                for row in document(user, *command)["tenants"]
            }

        expected = {"acme": (2, 20, 10), "globex": (2, 200, 100)}
        wait_until(lambda: figures("stats") == expected, "the tenants' figures", START_TIMEOUT)
        assert figures("namespace", "list") == expected
        [chat] = document(user, "namespace", "list")["namespaces"]
        assert (chat["name"], chat["used_bytes"] // MIB) == ("chat", 6)
        [series] = document(user, "stats")["namespaces"]
        assert series["total"]["prompt_tokens"]["computed"] == 222
        for command in (["stats"], ["namespace", "list"]):
            assert "globex" in output(user, *command)

        session = Session(Target(f"unix:{server.directory / 'server.sock'}"), Output.JSON, None)
        asyncio.run(wait_on_dashboard(DashboardState(session, "akv run"), '["globex"]', '["2 MiB"]'))

        def metrics() -> str:
            with urllib.request.urlopen(f"http://{address}/metrics", timeout=60) as response:
                return str(response.read().decode())

        labels = 'cache_namespace="chat",tenant="acme"'
        wait_until(lambda: f"akv_tenant_used_bytes{{{labels}}} 2" in metrics(), "the bytes", START_TIMEOUT)
        text = metrics()
        assert f'xkv_gateway_tenant_prompt_tokens_total{{{labels},source="computed"}} 20\n' in text
        assert 'namespace_prompt_tokens_total{cache_namespace="chat",source="computed"} 222.0\n' in text
        assert TENANT_SEPARATOR not in text


def test_clears_reach_their_tenants_on_a_running_and_on_a_stopped_server(user: ServerUser) -> None:
    assert user.akv("namespace", "clear", "chat").returncode == 3
    with user.serve(SMALL) as server:
        blocks = store(server)
        for tenant in ("", "a:secret"):
            refused = user.akv("namespace", "clear", "chat", "--tenant", tenant)
            assert refused.returncode == 2
            assert "secret" not in refused.stderr
        text = output(user, "namespace", "clear", "chat", "--tenant", "acme")
        assert "before the tenant was listed" in text
        assert "GPU cache" in text
        assert hitting(server, blocks) == {"", "globex"}
        server.store("other")

    cleared = document(user, "namespace", "clear", "chat", "--tenant", "globex")
    assert (cleared["name"], cleared["tenant"]) == ("chat", "globex")
    listed = document(user, "namespace", "list")
    assert [row["name"] for row in listed["namespaces"]] == ["chat", "other"]
    assert [row["tenant"] for row in listed["tenants"] if row["cleared"]] == ["acme", "globex"]
    # The drive has the mark although no server has run since.
    assert "lost or given up a clear" in user.refusal(
        "--dir", user.folder("new"), user.directory / "akv.card"
    )
    with user.serve() as server:
        assert hitting(server, blocks) == {""}
        blocks = store(server)

    output(user, "namespace", "clear", "chat")
    with user.serve() as server:
        assert (hitting(server, blocks), server.hits("other")) == (set(), BLOCKS)


def test_a_clear_between_two_jobs_of_the_automatic_server_holds(user: ServerUser) -> None:
    def job(action: str) -> int:
        result = user.akv("run", SMALL, "--", sys.executable, "-c", JOB, action, "chat", "block")
        assert result.returncode == 0, result.stderr
        return int(result.stdout)

    assert job("store") == BLOCKS
    output(user, "namespace", "clear", "chat")  # The server may be running, stopping or stopped.
    assert job("count") == 0
    wait_until(lambda: not processes_using(user.home), "the server to stop", START_TIMEOUT)


def test_a_clear_holds_when_a_server_starts_at_the_same_moment(user: ServerUser) -> None:
    with user.serve(SMALL) as server:
        blocks = store(server)
    with ThreadPoolExecutor() as pool:
        clears = [
            pool.submit(output, user, "namespace", "clear", "chat", "--tenant", name) for name in TENANTS[1:]
        ]
        with user.serve() as server:
            for clear in clears:
                clear.result()
            assert hitting(server, blocks) == {""}


def test_a_stopped_clear_does_not_hide_that_the_record_of_clears_is_outdated(user: ServerUser) -> None:
    with user.serve(SMALL) as server:
        server.store()
        server.store("other")
        server.clear("other")
    work = user.directory / "server"
    shutil.copytree(work, user.home / "backup")
    output(user, "namespace", "clear", "kept")
    shutil.copytree(user.home / "backup", work, dirs_exist_ok=True)
    assert "has seen a clear" in user.akv("namespace", "clear", "other").stderr
    assert "lost or given up a clear" in user.refusal()

    (work / GENERATIONS_FILE).write_text("damaged")
    refused = user.akv("namespace", "clear", "other")
    assert (refused.returncode, "damaged" in refused.stderr) == (1, True)


def test_a_full_record_of_tenants_still_lets_namespaces_be_cleared(user: ServerUser) -> None:
    with user.serve(SMALL) as server:
        for name in ("chat", "other"):
            with akv_client.connect(server.directory / "gateway.sock", namespace=name, timeout=60) as client:
                store_blocks(client.for_tenant("1"), 1)
    clears = {full_name("chat", str(number)): Clear(1, "0" * 32) for number in range(4096)}
    GenerationsFile(user.directory / "server").write(SavedGenerations(clears=clears, own=frozenset(clears)))
    user.own(user.directory / "server")

    def check(namespace: str) -> None:
        refused = user.akv("namespace", "clear", "chat", "--tenant", "acme")
        assert refused.returncode == 1
        assert "clear the whole namespace instead" in refused.stderr
        output(user, "namespace", "clear", namespace)
        output(user, "namespace", "clear", namespace, "--tenant", "1")

    check("chat")
    with user.serve():
        check("other")


def test_peers_get_a_tenants_clear_and_a_stopped_server_says_that_they_lack_it(
    user: ServerUser, loopback_net: LoopbackNet
) -> None:
    peer = ServerUser(user.home.with_name("peer"))
    addresses = [loopback_net.host(1), loopback_net.host(2)]
    options = peer_options(user, *addresses)
    with peer.serve(SMALL, *peer_options(peer, *reversed(addresses))) as second:
        blocks = store(second)
        with user.serve(SMALL, *options) as first:
            first.wait_for_peer()
            output(user, "namespace", "clear", "chat", "--tenant", "acme")
            assert hitting(first, blocks) == hitting(second, blocks) == {"", "globex"}
        stopped = user.akv("namespace", "clear", "chat", "--tenant", "globex")
        assert stopped.returncode == 1
        assert "not yet on the peers" in stopped.stderr
        with user.serve(*options) as first:
            assert "globex" not in hitting(first, blocks)
            wait_until(lambda: hitting(second, blocks) == {""}, "the clear to spread", START_TIMEOUT)


@pytest.mark.root
def test_root_clears_a_stopped_service_without_taking_over_its_files(short_path: Path) -> None:
    short_path.chmod(0o755)
    with start_akv_as_nobody("serve", "--dir", short_path, SMALL) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with clients(short_path) as views:
            blocks = {tenant: store_blocks(view, 2) for tenant, view in views.items()}
        server.send_signal(signal.SIGTERM)
        assert server.wait_exit(START_TIMEOUT) == 0
    command = python_module("akv.cli", "namespace", "clear", "--dir", short_path, "chat", "--tenant", "acme")
    subprocess.run([*open_to_others(), *command], check=True, timeout=START_TIMEOUT)
    assert (short_path / "server" / GENERATIONS_FILE).stat().st_uid != 0
    with start_akv_as_nobody("serve", "--dir", short_path) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        with clients(short_path) as views:
            assert [count_hits(view, blocks[tenant]) for tenant, view in views.items()] == [2, 0, 2]
