"""One etcd member under TLS with the flags that the cluster service gives it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from controlplane.cluster.etcd.binary import find_etcd
from controlplane.cluster.etcd.runner import EtcdConfig, etcd_arguments
from controlplane.cluster.security.host_credentials import etcd_tls_flags
from controlplane.etcd.client import EtcdClient
from controlplane.security.credentials import CredentialFiles
from controlplane.security.pki import Role
from controlplane.security.tls_channel import channel_credentials
from tests.support.addresses import LoopbackNet
from tests.support.pki import TestAuthority
from tests.support.procs import Program

HOST = "storage-1"


@dataclass(frozen=True)
class TlsEtcd:
    """The member's addresses and the CA that it trusts."""

    authority: TestAuthority
    host_files: CredentialFiles
    client_url: str
    peer_url: str
    program: Program

    def client(self, files: CredentialFiles, seconds: float = 5.0) -> EtcdClient:
        """Create a client that presents these credentials."""
        loaded = files.load()
        return EtcdClient(
            [self.client_url], call_seconds=seconds, credentials=lambda: channel_credentials(loaded)
        )


@contextlib.contextmanager
def run_tls_etcd(directory: Path, quota_bytes: int = 1 << 30) -> Iterator[TlsEtcd]:
    """Run a single member named storage-1. It may not be ready yet when yielded."""
    authority = TestAuthority(directory / "pki")
    with run_tls_member(
        directory, authority, HOST, LoopbackNet.pick().host(1), quota_bytes=quota_bytes
    ) as member:
        yield member


@contextlib.contextmanager
def run_tls_member(
    directory: Path,
    authority: TestAuthority,
    name: str,
    address: str,
    others: Sequence[str] = (),
    quota_bytes: int = 1 << 30,
) -> Iterator[TlsEtcd]:
    """Run a member. With `others` (NAME=URL), it must already have been added to their cluster."""
    files = authority.issue(Role.HOST, name, addresses=[address])
    client_url, peer_url = f"https://{address}:2379", f"https://{address}:2380"
    start = EtcdConfig(
        name=name,
        client_url=client_url,
        peer_url=peer_url,
        data_dir=directory / f"{name}.data",
        log_dir=directory / f"{name}.log",
        initial_cluster=",".join([*others, f"{name}={peer_url}"]),
        state="existing" if others else "new",
        token="test",
        quota_bytes=quota_bytes,
        flags=etcd_tls_flags(files),
    )
    start.data_dir.mkdir(mode=0o700)
    start.log_dir.mkdir()
    with Program([find_etcd().path, *etcd_arguments(start), "--unsafe-no-fsync"]) as program:
        yield TlsEtcd(authority, files, client_url, peer_url, program)
