"""DockerRunner with the real Docker SDK and etcd, against a simulated Docker daemon."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.cluster.etcd.binary import EtcdBinaryError, find_etcd
from controlplane.cluster.etcd.docker_runner import OWNER_LABEL, DockerRunner
from controlplane.cluster.etcd.runner import EtcdConfig, EtcdRunnerError, etcd_arguments, etcdctl_environment
from controlplane.cluster.security.host_credentials import etcd_tls_flags
from tests.support.addresses import LoopbackNet
from tests.support.cluster_hosts import ClusterHost, cli_json, get_members
from tests.support.docker_engine import Container, DockerServer, Engine
from tests.support.etcd import EtcdMember
from tests.support.procs import wait_until
from tests.support.tls_etcd import HOST, run_tls_etcd

IMAGE, OLD_IMAGE = "quay.io/coreos/etcd:v3.5.30", "quay.io/coreos/etcd:v3.5.17"


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    old = tmp_path / "old-etcd"
    old.write_text("#!/bin/sh\necho 'etcd Version: 3.5.17'\n")
    old.chmod(0o755)
    engine = Engine(tmp_path, {IMAGE: find_etcd().path, OLD_IMAGE: old})
    with DockerServer(tmp_path / "docker.sock", engine):
        yield engine


def runner_of(directory: Path, image: str = IMAGE, owner: str = "h1 /d") -> DockerRunner:
    return DockerRunner(directory / "docker.sock", image, "etcd", owner)


def etcd_config(net: LoopbackNet, directory: Path) -> EtcdConfig:
    host = net.host(1)
    peer = f"http://{host}:2380"
    data, log = directory / "data", directory / "log"
    return EtcdConfig("h1", f"http://{host}:2379", peer, data, log, f"h1={peer}", "new", "t")


async def wait_serving(net: LoopbackNet) -> None:
    member = EtcdMember("h1", net.host(1), Path(os.devnull))
    await asyncio.to_thread(wait_until, member.has_leader, "etcd serves", 30.0)


async def test_container_uses_host_network_and_no_privileges(
    engine: Engine, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    runner = runner_of(tmp_path)
    config = replace(etcd_config(loopback_net, tmp_path), readonly_dirs=(tmp_path / "pki",))
    await runner.start(config)
    await wait_serving(loopback_net)
    body = engine.created[-1]
    assert body["Entrypoint"] == ["etcd"]
    assert body["Cmd"] == etcd_arguments(config)
    assert body["User"] == f"{os.getuid()}:{os.getgid()}"
    assert body["Labels"] == {OWNER_LABEL: "h1 /d"}
    assert body["Env"] == [f"ETCDCTL_ENDPOINTS={config.client_url}"]
    host = body["HostConfig"]
    assert host["NetworkMode"] == "host"
    assert host["CapDrop"] == ["ALL"]
    assert host["RestartPolicy"]["Name"] == "no"
    assert host["LogConfig"] == {"Type": "json-file", "Config": {"max-size": "10m", "max-file": "2"}}
    directories = [(config.data_dir, "rw"), (config.log_dir, "rw"), (tmp_path / "pki", "ro")]
    assert host["Binds"] == [f"{path}:{path}:{mode}" for path, mode in directories]
    assert runner.running
    await runner.stop()
    assert engine.containers == {}


def test_etcdctl_environment_uses_the_host_certificate(tmp_path: Path) -> None:
    """The container's environment must make `docker exec etcd etcdctl member list` work under mTLS."""
    with run_tls_etcd(tmp_path) as etcd:
        data, log = tmp_path / "data", tmp_path / "log"
        flags = etcd_tls_flags(etcd.host_files)
        config = EtcdConfig(HOST, etcd.client_url, etcd.peer_url, data, log, "", "new", "t", flags=flags)
        done = wait_until(lambda: member_list(etcdctl_environment(config)), "etcdctl succeeds")
    assert f"started, {HOST}, {etcd.peer_url}, {etcd.client_url}" in done


def member_list(environment: dict[str, str]) -> str | None:
    program = find_etcd().path.with_name("etcdctl")
    command: list[str | Path] = [program, "--command-timeout=5s", "member", "list"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=30, check=False)
    return done.stdout if done.returncode == 0 else None


async def test_exit_code_and_signal_are_reported(
    engine: Engine, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    runner = runner_of(tmp_path)
    await runner.start(etcd_config(loopback_net, tmp_path))
    await wait_serving(loopback_net)
    container = engine.find("etcd")
    assert container is not None
    assert container.process is not None
    container.process.kill()
    async with asyncio.timeout(60):
        assert (await runner.wait()).code == -signal.SIGKILL
    assert not runner.running
    bad = replace(etcd_config(loopback_net, tmp_path), flags={"no-such-flag": "1"})
    await runner.start(bad)
    async with asyncio.timeout(60):
        etcd_exit = await runner.wait()
    assert etcd_exit.code > 0
    assert "no-such-flag" in etcd_exit.reason
    await runner.stop()


async def test_leftover_container_is_replaced_and_removal_is_detected(
    engine: Engine, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    config = etcd_config(loopback_net, tmp_path)
    await runner_of(tmp_path).start(config)
    await wait_serving(loopback_net)
    leftover = engine.find("etcd")
    assert leftover is not None
    runner = runner_of(tmp_path)
    await runner.start(config)
    assert leftover.id not in engine.containers
    assert leftover.stopped_with == [3], "stopped with a grace period"
    present = engine.find("etcd")
    assert present is not None
    engine.remove(present)
    async with asyncio.timeout(60):
        assert (await runner.wait()).reason == "its container was removed"


async def test_docker_errors_name_the_fix(engine: Engine, tmp_path: Path, loopback_net: LoopbackNet) -> None:
    config = etcd_config(loopback_net, tmp_path)
    await runner_of(tmp_path).start(config)
    with pytest.raises(EtcdRunnerError, match=r"not created by this service.*docker rm"):
        await runner_of(tmp_path, owner="another").start(config)
    assert engine.find("etcd") is not None, "a foreign container is left alone"
    await runner_of(tmp_path).stop()
    with pytest.raises(EtcdRunnerError, match="docker load"):
        await runner_of(tmp_path, image="quay.io/coreos/etcd:v9").start(config)
    with pytest.raises(EtcdBinaryError, match="too old"):
        await runner_of(tmp_path, image=OLD_IMAGE).start(config)
    assert engine.containers == {}, "the version check leaves no container"
    unreachable = DockerRunner(tmp_path / "no.sock", IMAGE, "etcd", "h1")
    with pytest.raises(EtcdRunnerError, match=r"no\.sock cannot start etcd"):
        await unreachable.start(config)


def new_container(engine: Engine, leftover: Container | None) -> Container | None:
    """Return the `etcd` container unless it is still `leftover`."""
    found = engine.find("etcd")
    return found if found is not leftover else None


def test_container_survives_a_service_crash_and_is_replaced_on_restart(
    engine: Engine, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    host = ClusterHost("host-1", loopback_net.host(1), tmp_path / "host-1")
    host.set_cards()
    host.configure(
        AWC_ETCD_RUNNER="docker", AWC_DOCKER_SOCKET=str(tmp_path / "docker.sock"), AWC_ETCD_IMAGE=IMAGE
    )
    host.start()
    try:
        cli_json(host, "create_cluster", "--name", "kv-cache")
        before = get_members(host)["members"]
        leftover = engine.find("etcd")
        host.running.kill()
        wait_until(host.etcd.has_leader, "etcd keeps serving while the service is down")
        host.start()
        wait_until(lambda: new_container(engine, leftover), "a new container", 30.0)
        wait_until(host.etcd.has_leader, "etcd serves", 30.0)
        wait_until(lambda: get_members(host)["members"] == before, "the members are as before")
    finally:
        host.stop()
    assert engine.find("etcd") is None, "a clean stop removes the container"
