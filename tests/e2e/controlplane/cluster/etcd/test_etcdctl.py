"""The environment that the Docker runner gives etcdctl."""

from __future__ import annotations

import subprocess
from pathlib import Path

from controlplane.cluster.etcd.binary import find_etcd
from controlplane.cluster.etcd.runner import EtcdConfig, etcdctl_environment
from controlplane.cluster.security.host_credentials import etcd_tls_flags
from tests.support.procs import wait_until
from tests.support.tls_etcd import HOST, run_tls_etcd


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
