"""The client in an engine's environment: forks, signals, other users and PID namespaces."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client import Status
from akv_client._protocol import wire

from akv.cli.local import LocalCluster
from tests.hosts import namespace_skip_reason
from tests.support.blocks import MISS
from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_proxy import GatewayProxy, patch_frame
from tests.support.prerequisites import unavailable
from tests.support.procs import Program, python_environment, wait_until
from tests.support.sanitized_client import SANITIZER_ENVIRONMENT

SCENARIOS = Path(__file__).with_name("engine_scenarios.py")
TIMEOUT = 180


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    with Dataplane(tmp_path_factory.mktemp("dataplane")) as process:
        process.apply([TestCard("M0")])
        yield process


def run_python(*arguments: str | Path, env: dict[str, str] | None = None, exit_code: int = 0) -> str:
    with Program([sys.executable, *arguments], env=env) as program:
        assert program.wait_exit(TIMEOUT) == exit_code, program.tail()
        return program.tail()


@pytest.mark.parametrize(
    "scenario",
    ["fork_during_calls", "fork_in_signal_handler", "interrupt_at_random_points", "exhaust_descriptors"],
)
def test_client_survives(dataplane: Dataplane, scenario: str) -> None:
    run_python(SCENARIOS, scenario, dataplane.client_socket, env=python_environment(SANITIZER_ENVIRONMENT))


def test_blocking_call_takes_the_gil_back_once_and_submit_keeps_it(
    dataplane: Dataplane, tmp_path: Path
) -> None:
    counter = tmp_path / "count_signals.so"
    subprocess.run(
        ["cc", "-shared", "-fPIC", SCENARIOS.with_name("count_signals.c"), "-o", counter], check=True
    )
    run_python(
        SCENARIOS,
        "count_gil_handovers",
        dataplane.client_socket,
        env=os.environ | {"LD_PRELOAD": str(counter)},
    )


@pytest.mark.root
def test_socket_group_grants_access_to_another_user(short_path: Path) -> None:
    short_path.chmod(0o755)
    socket = short_path / "created-by-gateway/gateway.sock"
    with Dataplane(short_path, client_socket=str(socket), client_socket_group=4242) as dataplane:
        dataplane.apply([TestCard("M0")])
        run_python(SCENARIOS, "other_user", socket, "4242")
        assert "client_socket_group" in run_python(SCENARIOS, "other_user", socket, "4243", exit_code=1)


@pytest.mark.root
@pytest.mark.gate
def test_engine_in_a_pid_namespace_recovers_from_a_gateway_crash() -> None:
    if reason := namespace_skip_reason():
        unavailable(reason)
    with LocalCluster(settings={"io_timeout_ms": 120_000}) as cluster:
        card, gateway = cluster.cards[0], cluster.gateway
        card.control("fault retrieve hang")
        unshare = ["unshare", "--pid", "--kill-child", sys.executable]
        with Program([*unshare, SCENARIOS, "survive_gateway_crash", gateway.socket]) as engine:
            wait_until(lambda: card.control("fault list")["faults"][0]["hits"], "GETs reach the card")
            gateway.dataplane.kill()
            card.control("fault clear")
            gateway.start()
            assert engine.wait_exit(TIMEOUT) == 0, engine.tail()


def test_region_is_usable_again_after_a_lost_reply(short_path: Path) -> None:
    dataplane = Dataplane(short_path)
    with (
        GatewayProxy(short_path / "proxy.sock", dataplane.client_socket) as proxy,
        dataplane.client(socket=proxy.path, strict=False) as client,
    ):
        buffer = client.allocate(100).view  # The gateway is not running yet.
        with dataplane:
            dataplane.apply([TestCard("M0")])
            wait_until(lambda: client.connected, "the first session")
            proxy.rewrites[wire.GET] = lambda frame: patch_frame(frame, magic=b"XXXX")
            request = client.submit_get(["key"], [buffer])
            assert request.result() == [MISS]
            wait_until(lambda: client.connected, "the second session")
            wait_until(lambda: request.released, "the release")
            assert client.put(["key"], [buffer]) == [Status.OK]
            assert client.counters["direct_values"] == 2
