"""The Docker etcd runner and the doctor's Docker check, against podman's Docker API."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import docker
import pytest

from akv.cli.local.process import Process
from controlplane.base.programs import find_program
from controlplane.cluster.doctor.docker_check import check_docker
from controlplane.cluster.etcd.binary import EtcdBinaryError
from controlplane.cluster.etcd.docker_runner import DockerRunner
from controlplane.cluster.etcd.runner import LOG_FILE, EtcdConfig, EtcdRunnerError
from tests.support.addresses import LoopbackNet
from tests.support.cluster_hosts import ClusterHost, cli_json, get_members
from tests.support.http_proxy import set_proxy
from tests.support.k8s.commands import image, run, succeeds, wait_for

IMAGE = image("docker-etcd")
SOCKET = Path("/run/docker.sock")


@pytest.fixture(autouse=True)
def client(sandbox: None, log_dir: Path) -> Iterator[docker.DockerClient]:
    command = [find_program("podman"), "system", "service", "--time=0", f"unix://{SOCKET}"]
    with Process("podman", command, log_dir / "podman.log"):
        wait_for(lambda: check_docker(SOCKET, IMAGE).result == "ok", "podman serves the Docker API")
        with closing(docker.DockerClient(f"unix://{SOCKET}")) as client:
            yield client
    run("podman", "rm", "--force", "--ignore", "--time=0", "etcd")


@pytest.fixture
def config(loopback_net: LoopbackNet, tmp_path: Path) -> EtcdConfig:
    client, peer = (f"http://{loopback_net.host(1)}:{port}" for port in (2379, 2380))
    return EtcdConfig("h1", client, peer, tmp_path / "data", tmp_path / "log", f"h1={peer}", "new", "t")


async def start_etcd(config: EtcdConfig, etcd_image: str = IMAGE, owner: str = "h1") -> DockerRunner:
    runner = DockerRunner(SOCKET, etcd_image, owner)
    await runner.start(config)
    health = ("podman", "exec", "etcd", "etcdctl", "endpoint", "health")
    await asyncio.to_thread(wait_for, lambda: succeeds(*health), "etcd serves")
    return runner


def container_ids(client: docker.DockerClient) -> list[str]:
    return [container["Id"] for container in client.api.containers(all=True)]


async def test_container_uses_host_network_and_no_privileges(
    client: docker.DockerClient, config: EtcdConfig, short_path: Path
) -> None:
    runner = await start_etcd(replace(config, readonly_dirs=(short_path,)))
    status = run("podman", "exec", "etcd", "cat", "/proc/1/status").splitlines()
    assert {"CapBnd:\t0000000000000000", "NoNewPrivs:\t1"} <= set(status)
    attributes = client.containers.get("etcd").attrs
    assert os.readlink(f"/proc/{attributes['State']['Pid']}/ns/net") == os.readlink("/proc/self/ns/net")
    writable = {Path(mount["Destination"]): mount["RW"] for mount in attributes["Mounts"]}
    assert writable == {config.data_dir: True, config.log_dir: True, short_path: False}
    await runner.stop()
    assert container_ids(client) == []


async def test_container_bypasses_the_proxy_of_dockers_settings(
    config: EtcdConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_proxy(monkeypatch)
    proxies = {"default": {"httpsProxy": os.environ["HTTPS_PROXY"], "noProxy": "other.example"}}
    (tmp_path / "config.json").write_text(json.dumps({"proxies": proxies}))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    runner = await start_etcd(config)
    variables = run("podman", "exec", "etcd", "cat", "/proc/1/environ").split("\0")
    assert {entry for entry in variables if entry.lower().startswith("no_proxy=")} == {
        "no_proxy=*",
        "NO_PROXY=*",
    }
    await runner.stop()


async def test_exit_code_and_signal_are_reported(client: docker.DockerClient, config: EtcdConfig) -> None:
    runner = await start_etcd(config)
    client.containers.get("etcd").kill()
    assert (await runner.wait()).code == -signal.SIGKILL
    assert not runner.running
    await runner.start(replace(config, flags={"no-such-flag": "1"}))
    etcd_exit = await runner.wait()
    assert etcd_exit.code > 0
    assert "no-such-flag" in etcd_exit.reason


async def test_leftover_container_is_replaced_and_removal_is_detected(
    client: docker.DockerClient, config: EtcdConfig
) -> None:
    await start_etcd(config)
    [leftover] = container_ids(client)
    runner = await start_etcd(config)
    assert leftover not in container_ids(client)
    assert "received signal; shutting down" in (config.log_dir / LOG_FILE).read_text()
    client.containers.get("etcd").remove(force=True)
    assert (await runner.wait()).reason == "its container was removed"


async def test_errors_name_the_fix(client: docker.DockerClient, config: EtcdConfig) -> None:
    runner = await start_etcd(config)
    with pytest.raises(EtcdRunnerError, match=r"not created by this service.*docker rm"):
        await start_etcd(config, owner="another")
    assert client.containers.get("etcd").status == "running", "a foreign container is left alone"
    await runner.stop()
    with pytest.raises(EtcdRunnerError, match="docker load"):
        await start_etcd(config, image("missing"))
    with pytest.raises(EtcdBinaryError, match="too old"):
        await start_etcd(config, image("old-etcd"))
    assert container_ids(client) == [], "the version check leaves no container"
    with pytest.raises(EtcdRunnerError, match=r"no\.sock cannot start etcd"):
        await DockerRunner(Path("/run/no.sock"), IMAGE, "h1").start(config)


def test_doctor_reports_a_missing_image() -> None:
    finding = check_docker(SOCKET, image("missing"))
    assert finding.result == "failed"
    assert "docker load" in finding.remedy


def test_container_survives_a_service_crash_and_is_replaced_on_restart(
    client: docker.DockerClient, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    host = ClusterHost("host-1", loopback_net.host(1), tmp_path / "host-1")
    host.set_cards()
    host.configure(AWC_ETCD_RUNNER="docker", AWC_DOCKER_SOCKET=str(SOCKET), AWC_ETCD_IMAGE=IMAGE)
    host.start()
    try:
        cli_json(host, "create_cluster", "--name", "kv-cache")
        before = get_members(host)["members"]
        [leftover] = container_ids(client)
        host.running.kill()
        wait_for(host.etcd.has_leader, "etcd keeps serving while the service is down")
        host.start()
        wait_for(lambda: leftover not in container_ids(client), "the container is replaced")
        wait_for(host.etcd.has_leader, "etcd serves")
        wait_for(lambda: get_members(host)["members"] == before, "the members are as before")
    finally:
        host.stop()
    assert container_ids(client) == [], "a clean stop removes the container"
