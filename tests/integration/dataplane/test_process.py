"""The akv-dataplane program: startup errors, plan validation over gRPC, and shutdown."""

from __future__ import annotations

import os
import resource
import socket
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest
from akv_client import Status

from akv.v1 import dataplane_pb2, plan_pb2
from controlplane.gateway.dataplane import plan_to_message
from dataplane._native import BACKENDS
from dataplane.main import main
from tests.support.dataplane import CLUSTER, RPC_SECONDS, Dataplane, TestCard, make_plan
from tests.support.procs import Program, mark_logs, python_module

CARDS = [TestCard("M0"), TestCard("M1")]
OTHER_CLUSTER = "11111111-2222-4333-8444-555555555555"


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    with Dataplane(tmp_path_factory.mktemp("dataplane")) as process:
        yield process


def plan_message(sequence: int, cluster: str = CLUSTER, cards: list[TestCard] = CARDS) -> plan_pb2.Plan:
    return plan_to_message(make_plan(cards, cluster=cluster), sequence)


def apply(dataplane: Dataplane, plan: plan_pb2.Plan, *, allow: bool = False) -> bool:
    request = dataplane_pb2.ApplyPlanRequest(plan=plan, allow_cluster_change=allow)
    return bool(dataplane.stub.ApplyPlan(request, timeout=RPC_SECONDS).changed)


def apply_error(dataplane: Dataplane, plan: plan_pb2.Plan) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as caught:
        apply(dataplane, plan)
    return caught.value.code(), caught.value.details() or ""


def test_plans_are_ordered_and_idempotent(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane:
        served = dataplane.stub.GetPlan(dataplane_pb2.GetPlanRequest(), timeout=RPC_SECONDS)
        assert not served.HasField("plan")
        mark = mark_logs()
        assert apply(dataplane, plan_message(5))
        assert not apply(dataplane, plan_message(5))
        code, text = apply_error(dataplane, plan_message(4))
        assert (code, "older than 5" in text) == (grpc.StatusCode.FAILED_PRECONDITION, True)
        code, text = apply_error(dataplane, plan_message(5, cards=CARDS[:1]))
        assert (code, "different plan" in text) == (grpc.StatusCode.FAILED_PRECONDITION, True)
        code, text = apply_error(dataplane, plan_message(9, OTHER_CLUSTER))
        assert (code, "allow_cluster_change" in text) == (grpc.StatusCode.FAILED_PRECONDITION, True)
        served = dataplane.stub.GetPlan(dataplane_pb2.GetPlanRequest(), timeout=RPC_SECONDS)
        assert served.plan == plan_message(5)
        assert apply(dataplane, plan_message(1, OTHER_CLUSTER), allow=True)
        dataplane.running.wait_event("Initializing NVMeTcpBackend with 2 storage devices", after=mark)
        added = dataplane.running.wait_event("Plan served", after=mark)["added"]
        assert added == ["M0", "M1"]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda plan: plan.ClearField("cluster_uuid"), "cluster_uuid"),
        (lambda plan: setattr(plan, "sequence", 0), "sequence"),
        (lambda plan: setattr(plan, "layout_version", 2), "layout_version: 2"),
        (lambda plan: setattr(plan, "num_dbs", 0), "num_dbs"),
        (lambda plan: setattr(plan, "fingerprint", "xyz"), "fingerprint: 'xyz'"),
        (lambda plan: setattr(plan, "fingerprint", "0" * 16), "fingerprint 0000000000000000"),
        (lambda plan: setattr(plan.slots[1], "slot", 64), "slots[1].slot: 64"),
        (lambda plan: setattr(plan.slots[1], "slot", plan.slots[0].slot), "slots[1].slot"),
        (lambda plan: setattr(plan.slots[0].card, "serial", ""), "slots[0].card.serial"),
        (lambda plan: setattr(plan.slots[0].card, "serial", "x" * 21), "slots[0].card.serial"),
        (lambda plan: setattr(plan.slots[1].card, "serial", plan.slots[0].card.serial), "in two slots"),
        (lambda plan: setattr(plan.slots[0].card, "nqn", "iqn.1"), "slots[0].card.nqn: 'iqn.1'"),
        (lambda plan: setattr(plan.slots[0].card, "uuid", "1234"), "slots[0].card.uuid: '1234'"),
        (lambda plan: setattr(plan.slots[0].card.paths[0], "transport", "ib"), "paths[0].transport: 'ib'"),
        (lambda plan: setattr(plan.slots[0].card.paths[0], "traddr", "host-1"), "paths[0].traddr: 'host-1'"),
        (lambda plan: setattr(plan.slots[0].card.paths[0], "trsvcid", "70000"), "paths[0].trsvcid: '70000'"),
        (lambda plan: plan.slots[0].card.paths.extend([plan.slots[0].card.paths[0]] * 16), "17 paths"),
    ],
)
def test_invalid_plan_field_is_named(
    dataplane: Dataplane, change: Callable[[plan_pb2.Plan], None], text: str
) -> None:
    plan = plan_message(1)
    change(plan)
    code, details = apply_error(dataplane, plan)
    assert code == grpc.StatusCode.INVALID_ARGUMENT
    assert text in details


def test_request_without_a_plan_is_rejected(dataplane: Dataplane) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        dataplane.stub.ApplyPlan(dataplane_pb2.ApplyPlanRequest(), timeout=RPC_SECONDS)
    assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT


def test_default_file_permissions(dataplane: Dataplane) -> None:
    for name, mode in (("dataplane.sock", 0o600), ("gateway.sock", 0o660), ("host_uuid", 0o600)):
        assert stat.S_IMODE((dataplane.directory / name).stat().st_mode) == mode


def test_client_socket_mode_is_a_setting(tmp_path: Path) -> None:
    with Dataplane(tmp_path, client_socket_mode="0600") as dataplane:
        assert stat.S_IMODE(dataplane.client_socket.stat().st_mode) == 0o600


def test_client_socket_is_alone_in_a_directory_that_engines_can_enter(tmp_path: Path) -> None:
    dataplane = Dataplane(tmp_path)
    dataplane.launcher = ("sh", "-c", 'umask 077 && exec "$@"', "sh")  # as in the unit
    with dataplane:
        directory = dataplane.client_socket.parent
        assert list(directory.iterdir()) == [(tmp_path / "gateway.sock").resolve()]
        assert stat.S_IMODE(directory.stat().st_mode) == 0o755


def startup_error(command: list[str]) -> str:
    with Program(command, name="akv-dataplane") as program:
        assert program.wait_exit() == 2, program.tail()
        assert len(program.lines) == 1, program.tail()
        return program.lines[0]


def test_port_in_use_is_reported(dataplane: Dataplane, tmp_path: Path) -> None:
    second = Dataplane(tmp_path, bind_address=dataplane.host, port=dataplane.port)
    line = startup_error(second.command())
    assert line.startswith("gateway.yaml: port: ")
    assert f"{dataplane.port} on {dataplane.host} is in use; choose a free port" in line


@pytest.mark.parametrize("key", ["dataplane_socket", "client_socket"])
def test_socket_in_use_is_reported_and_left_intact(dataplane: Dataplane, tmp_path: Path, key: str) -> None:
    second = Dataplane(tmp_path, **{key: dataplane.settings[key]})
    assert f"gateway.yaml: {key}: '{dataplane.settings[key]}' is in use" in startup_error(second.command())
    assert dataplane.status().backend == "kv-nvme"


def test_unavailable_cores_are_rejected(tmp_path: Path) -> None:
    line = startup_error(Dataplane(tmp_path, core_list="4094-4095").command())
    assert "core_list: '4094-4095' has cores that this process may not use" in line


def test_too_few_hugepages_are_rejected(tmp_path: Path) -> None:
    line = startup_error(Dataplane(tmp_path, hugepages_size=1 << 47).command())
    assert f"needs {1 << 26} hugepages" in line


def test_version_lists_the_backends(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--version"])
    assert f"backends: {', '.join(BACKENDS)}" in capsys.readouterr().out


@pytest.mark.skipif("kv-spdk" in BACKENDS, reason="this build has SPDK")
def test_kv_spdk_error_names_both_fixes(tmp_path: Path) -> None:
    line = startup_error(Dataplane(tmp_path, storage_backend="kv-spdk").command())
    assert "set storage_backend: kv-nvme" in line
    assert "AKV_SPDK=on" in line


def test_validate_config_starts_nothing(tmp_path: Path) -> None:
    dataplane = Dataplane(tmp_path)
    dataplane.command()
    with Program(python_module("dataplane", "--validate-config", str(dataplane.config))) as program:
        assert program.wait_exit() == 0
        assert list(program.lines) == ["gateway.yaml: the configuration is valid"]
    assert not dataplane.client_socket.exists()


def test_low_descriptor_limit_is_raised(tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    dataplane = Dataplane(tmp_path)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    try:
        dataplane.start()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    raised, _ = resource.prlimit(dataplane.running.pid, resource.RLIMIT_NOFILE)
    dataplane.stop()
    assert raised == min(65_536, hard)


def test_workers_are_pinned_to_their_cores(tmp_path: Path) -> None:
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        pytest.skip("needs two cores")
    with Dataplane(tmp_path, core_list=f"{cores[1]},{cores[0]}") as dataplane:
        pid = dataplane.running.pid
        affinity = {
            Path(f"/proc/{pid}/task/{task}/comm").read_text().strip(): os.sched_getaffinity(int(task))
            for task in os.listdir(f"/proc/{pid}/task")
        }
    assert affinity["akv-worker-0"] == {cores[1]}
    assert cores[1] not in affinity[next(name for name in affinity if not name.startswith("akv-worker"))]


def test_sigterm_exits_cleanly_with_a_client_connected(tmp_path: Path) -> None:
    dataplane = Dataplane(tmp_path)
    dataplane.start()
    dataplane.apply(CARDS)
    with dataplane.client(strict=False) as client:
        assert client.put([bytes(32)], [b"x"]) == [Status.OK]
        dataplane.stop()
        assert client.put([bytes(32)], [b"x"]) == [Status.NOT_STORED]
    assert dataplane.running.returncode == 0
    assert dataplane.running.events("Stopped")[-1]["clean"] is True
    assert not dataplane.client_socket.exists()
    assert not Path(dataplane.settings["dataplane_socket"]).exists()


def test_restart_after_sigkill_keeps_the_host_identity(tmp_path: Path) -> None:
    dataplane = Dataplane(tmp_path)
    dataplane.start()
    identity = (dataplane.directory / "host_uuid").read_text()
    dataplane.kill()
    assert dataplane.client_socket.exists()
    with socket.socket(socket.AF_UNIX) as probe, pytest.raises(ConnectionRefusedError):
        probe.connect(str(dataplane.client_socket))
    dataplane.start()
    dataplane.apply(CARDS)
    with dataplane.client() as client:
        assert client.put([bytes(32)], [b"x"]) == [Status.OK]
    assert (dataplane.directory / "host_uuid").read_text() == identity
    dataplane.stop()
