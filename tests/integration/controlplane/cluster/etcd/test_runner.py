"""ProcessRunner with a real etcd."""

from __future__ import annotations

import asyncio
import signal
import stat
import sys
from pathlib import Path

import pytest

from controlplane.cluster.etcd.binary import find_etcd
from controlplane.cluster.etcd.runner import EtcdConfig, ProcessRunner, archive_data
from controlplane.cluster.etcd.wal import has_data, read_member_ids
from controlplane.fleet.agent.process_id import identify
from tests.support.addresses import LoopbackNet
from tests.support.etcd import EtcdMember
from tests.support.procs import START, Program, python_environment, wait_until


def etcd_config(net: LoopbackNet, directory: Path) -> EtcdConfig:
    host = net.host(1)
    peer = f"http://{host}:2380"
    return EtcdConfig(
        "h1", f"http://{host}:2379", peer, directory / "data", directory / "log", f"h1={peer}", "new", "t"
    )


async def wait_serving(member: EtcdMember) -> None:
    await asyncio.to_thread(wait_until, member.has_leader, "etcd serves")


async def test_start_stop_and_archive(
    tmp_path: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.cluster.etcd.runner.STOP_SECONDS", 60.0)  # stopping waits for the disk
    config = etcd_config(loopback_net, tmp_path)
    runner = ProcessRunner(lambda: find_etcd().path)
    assert not has_data(config.data_dir)
    await runner.start(config)
    await wait_serving(EtcdMember("h1", loopback_net.host(1), config.data_dir))
    assert has_data(config.data_dir)
    status = EtcdMember("h1", loopback_net.host(1), config.data_dir).call("maintenance/status")
    ids = read_member_ids(config.data_dir)
    assert ids is not None
    assert (str(ids.member_id), str(ids.cluster_id)) == (
        status["header"]["member_id"],
        status["header"]["cluster_id"],
    )
    assert stat.S_IMODE(config.data_dir.stat().st_mode) == 0o700
    await runner.stop()
    assert not runner.running
    assert (await runner.wait()).code == -signal.SIGTERM
    assert (config.log_dir / "etcd.log").stat().st_size > 0
    archive_data(config.data_dir)
    assert not has_data(config.data_dir)
    assert (config.data_dir / "member.previous").is_dir()


async def test_failed_start_has_a_nonzero_exit_code(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    config = etcd_config(loopback_net, tmp_path)
    server = await asyncio.start_server(lambda _reader, writer: writer.close(), loopback_net.host(1), 2380)
    runner = ProcessRunner(lambda: find_etcd().path)
    async with server:
        await runner.start(config)
        async with asyncio.timeout(60):
            etcd_exit = await runner.wait()
    assert etcd_exit.code > 0


OWNER = """
import asyncio, sys
from pathlib import Path
from controlplane.cluster.etcd.runner import ProcessRunner
from controlplane.cluster.etcd.runner import EtcdConfig
async def main():
    program, name, client, peer, data, log = sys.argv[1:]
    runner = ProcessRunner(lambda: Path(program))
    await runner.start(EtcdConfig(name, client, peer, Path(data), Path(log), f"{name}={peer}", "new", "t"))
    print(f"child {runner._process.pid}", flush=True)
    await runner.wait()
asyncio.run(main())
"""


def test_etcd_does_not_outlive_a_killed_parent(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    config = etcd_config(loopback_net, tmp_path)
    arguments = [config.name, config.client_url, config.peer_url, str(config.data_dir), str(config.log_dir)]
    command = [sys.executable, "-c", OWNER, str(find_etcd().path), *arguments]
    with Program(command, env=python_environment()) as owner:
        etcd_pid = int(owner.wait_line("child ", after=START).split()[1])
        member = EtcdMember("h1", loopback_net.host(1), config.data_dir)
        wait_until(member.has_leader, "etcd serves")
        owner.kill()
        wait_until(lambda: identify(etcd_pid) is None, "etcd exits with its parent")
