"""Tokens, roles and rejected callers in a real three-host cluster under mTLS."""

from __future__ import annotations

import asyncio
import json
import socket
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import grpc
import pytest

from akv.v1 import cache_pb2, cache_pb2_grpc, cluster_pb2, cluster_pb2_grpc
from controlplane.base.files import MARKER
from controlplane.cluster.security.enrollment import enroll
from controlplane.cluster.security.join_token import parse_join_token
from controlplane.etcd import kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import Refusal, RequestRefused
from controlplane.etcd.snapshot import PREFIXES, read_snapshot
from controlplane.security import pki, tls, tls_channel
from controlplane.security.credentials import CredentialFiles
from controlplane.security.pki import Role
from tests.support.addresses import LoopbackNet
from tests.support.cli import Outcome, run_cli
from tests.support.cluster_hosts import (
    API_PORT,
    ClusterHost,
    card,
    cli_json,
    cluster_hosts,
    join_all,
    wait_quorum,
    wait_voters,
)
from tests.support.grpc_peers import RecordingDataplane, serials
from tests.support.pki import TestAuthority
from tests.support.pod import Pod
from tests.support.procs import START, Mark, mark_logs, wait_until

SECONDS = 60.0


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ClusterHost]]:
    # Use the default cycle. With the short cycle of other tests, an idle host needs a quarter of a core. On a
    # busy machine, the host then has no time left for a flood of calls, and the leader loses its lease.
    directory = tmp_path_factory.mktemp("mtls")
    with cluster_hosts(directory, LoopbackNet.pick(), 3, secure=True, AWC_CYCLE_SECONDS="6") as hosts:
        join_all(hosts)
        yield hosts


@dataclass(frozen=True)
class Issued:
    """Credentials that a host issued to this test."""

    files: CredentialFiles

    @property
    def options(self) -> tuple[str, ...]:
        """clustercli's options."""
        files = self.files
        return ("--ca", str(files.ca), "--cert", str(files.certificate), "--key", str(files.key))

    @property
    def yaml(self) -> dict[str, str]:
        """gateway.yaml's keys."""
        return {
            "cluster_security": "mtls",
            "cluster_ca": str(self.files.ca),
            "cluster_cert": str(self.files.certificate),
            "cluster_key": str(self.files.key),
        }


@pytest.fixture(scope="module")
def admin(hosts: list[ClusterHost], tmp_path_factory: pytest.TempPathFactory) -> Issued:
    return issue(hosts[0], "admin", "alice", tmp_path_factory.mktemp("admin"))


@pytest.fixture(scope="module")
def gateway(hosts: list[ClusterHost], tmp_path_factory: pytest.TempPathFactory) -> Issued:
    return issue(hosts[1], "gateway", "pod-1", tmp_path_factory.mktemp("gateway"))


def issue(host: ClusterHost, role: str, name: str, directory: Path) -> Issued:
    outcome = run_cli(
        "--host", host.cli_target, "pki", "issue", "--role", role, "--name", name, "--out", str(directory)
    )
    assert outcome.returncode == 0, outcome
    return Issued(CredentialFiles.in_directory(directory))


def run_as(host: ClusterHost, issued: Issued, *command: str) -> Outcome:
    """Run clustercli over the network with a certificate."""
    return run_cli("--host", host.api, *issued.options, "--output", "json", *command)


def status(host: ClusterHost, credentials: grpc.ChannelCredentials) -> tuple[grpc.StatusCode, str]:
    """Call GetCluster directly with these credentials, and return the status and details."""

    async def call() -> tuple[grpc.StatusCode, str]:
        options = list(tls_channel.TLS_OPTIONS)
        async with grpc.aio.secure_channel(host.api, credentials, options=options) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            try:
                await stub.GetCluster(cluster_pb2.GetClusterRequest(), timeout=SECONDS)
            except grpc.aio.AioRpcError as error:
                return error.code(), error.details() or ""
            return grpc.StatusCode.OK, ""

    return asyncio.run(call())


def authority_of(host: ClusterHost, directory: Path) -> TestAuthority:
    """Load the cluster's CA from a host's files."""
    certificate = (host.pki_dir / "ca.pem").read_bytes()
    key = (host.pki_dir / "ca.key").read_bytes()
    return TestAuthority(directory, pki.load_authority(certificate, key, pki.utc_now()))


def audit(host: ClusterHost, call: str, who: str, *, after: Mark) -> dict[str, Any]:
    """Wait for the audit log entry of a call."""
    return host.running.wait_event(
        "audit",
        SECONDS,
        after=after,
        where=lambda event: event["call"].endswith(call) and event["who"] == who,
    )


def test_three_hosts_are_a_quorum(hosts: list[ClusterHost]) -> None:
    for host in hosts:
        document = wait_quorum(host, 3)
        assert [listed["host"] for listed in document["hosts"]] == ["host-1", "host-2", "host-3"]
        urls = [url for listed in document["hosts"] for url in listed["addresses"].values() if "://" in url]
        assert urls
        assert all(url.startswith("https://") for url in urls)


def doctor(host: ClusterHost, *arguments: str) -> dict[str, dict[str, str]]:
    """Run doctor and return its checks by name."""
    outcome = run_cli("--host", host.cli_target, "--output", "json", "doctor", *arguments)
    assert outcome.stdout, outcome.stderr
    return {check["name"]: check for check in json.loads(outcome.stdout)["checks"]}


def test_preflight_probes_a_host_without_a_certificate(hosts: list[ClusterHost], tmp_path: Path) -> None:
    """It reports blocked ports and duplicate serials, and does not consume the token."""
    net = hosts[0].address.rpartition(".")[0]
    names = [f"{check}-{host.name}" for host in hosts for check in ("to", "from", "clock", "names")]
    newcomer = ClusterHost("host-9", f"{net}.9", tmp_path / "host-9", secure=True)
    newcomer.set_cards(card(9))
    newcomer.configure()
    newcomer.start()
    try:
        checks = doctor(newcomer, "-n", hosts[0].api)
        assert (checks["cluster"]["result"], "--token" in checks["cluster"]["text"]) == ("skipped", True)
        token = cli_json(hosts[0], "pki", "token")["token"]
        checks = doctor(newcomer, "-n", hosts[0].api, "--token", token)
        assert checks["cluster"]["result"] == checks["identity"]["result"] == "ok", checks
        for name in names:
            wanted = {"ok", "warning"} if name.startswith(("names", "to")) else {"ok"}
            assert checks[name]["result"] in wanted, checks[name]
        for port in (API_PORT, 2379, 2380, 5001, 7891, 9427):
            assert f"{newcomer.address}:{port}" in checks["from-host-2"]["text"]

        newcomer.set_cards(card(9) | {"serial": "L0P1"})  # host-1's serial with a different NQN
        taken = (newcomer.address, 2380)
        with socket.create_server(taken, backlog=0), socket.create_connection(taken, timeout=10):
            checks = doctor(newcomer, "-n", hosts[2].api, "--token", token)
        assert checks["duplicate-xdp9"]["result"] == "failed"
        for host in hosts:
            assert f"{host.name} cannot reach {newcomer.address}:2380" in checks[f"from-{host.name}"]["text"]

        wrong = token.split(".")
        wrong[2] = "0" * 12
        checks = doctor(newcomer, "-n", hosts[0].api, "--token", ".".join(wrong))
        assert checks["cluster"]["result"] == "failed"
        assert "unknown join token" in checks["cluster"]["text"]
        assert token.split(".")[2] in {t["token_id"] for t in cli_json(hosts[0], "pki", "show")["tokens"]}
    finally:
        newcomer.kill_all()


def test_keys_and_admin_socket_are_private(hosts: list[ClusterHost]) -> None:
    for host in hosts:
        files = [path for path in host.pki_dir.iterdir() if not path.name.endswith(MARKER)]
        modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in files}
        public = dict.fromkeys(("ca.pem", "cert.pem", "exporter-ca.pem", "revoked.crl"), 0o644)
        assert modes == {**public, "key.pem": 0o600, "ca.key": 0o600}
        assert stat.S_IMODE(host.pki_dir.stat().st_mode) == 0o700
        assert stat.S_IMODE(host.admin_socket.stat().st_mode) == 0o600


def test_remote_administration(hosts: list[ClusterHost], admin: Issued) -> None:
    outcome = run_as(hosts[2], admin, "get_cluster")
    assert outcome.returncode == 0, outcome.stderr
    assert json.loads(outcome.stdout)["name"] == "kv-cache"
    listed = json.loads(run_as(hosts[1], admin, "pki", "show").stdout)
    named = {(certificate["role"], certificate["name"]) for certificate in listed["certificates"]}
    assert {("host", "host-1"), ("host", "host-2"), ("host", "host-3"), ("admin", "alice")} <= named


def test_administrative_calls_are_audited(hosts: list[ClusterHost], admin: Issued) -> None:
    mark = mark_logs()
    outcome = run_as(hosts[2], admin, "remove_node", "-n", "host-9")
    assert outcome.returncode == 1
    record = audit(hosts[2], "RemoveNode", "admin alice", after=mark)
    assert (record["what"], record["result"]) == ("host='host-9'", "NOT_FOUND")
    local = audit(hosts[0], "CreateCluster", "admin local", after=START)
    assert (local["what"], local["result"]) == ("name='kv-cache'", "OK")

    def enrolled() -> list[str]:
        events = hosts[0].running.events("audit")
        return [event["result"] for event in events if event["call"] == "enroll"]

    wait_until(lambda: enrolled() == ["OK", "OK"], "both enrollments are recorded")


def test_no_secret_is_in_a_log(hosts: list[ClusterHost]) -> None:
    token = cli_json(hosts[0], "pki", "token")["token"]
    used = [line for host in hosts for line in list(host.running.lines)]
    assert any("add_node" in line or "AddNode" in line for line in used)
    assert not [line for line in used if token.split(".")[3] in line or "PRIVATE KEY" in line]
    assert not [line for line in used if "akv1." in line]


def test_gateway_reads_the_cluster(hosts: list[ClusterHost], gateway: Issued, tmp_path: Path) -> None:
    pod = Pod(tmp_path / "pod", [host.api for host in hosts], cluster_etcd_timeout_ms=5000, **gateway.yaml)
    dataplane = RecordingDataplane(pod.socket)
    try:
        program = pod.start()
        cards = {"L0P1", "L0P2", "L0P3"}
        dataplane.wait_plan(lambda plan: serials(plan) == cards, "a plan with the cluster's cards", SECONDS)
        program.wait_event("Cluster pinned", after=START)
        assert not program.events("Cluster stale")
    finally:
        pod.stop()
        dataplane.stop()


def test_gateway_is_denied_admin_commands(hosts: list[ClusterHost], gateway: Issued) -> None:
    """Threat model: a gateway cannot write to etcd, or call an administrative RPC."""
    commands = (
        ("remove_node", "-n", "host-3"),
        ("pki", "token"),
        ("pki", "show"),
        ("create_cluster", "--name", "mine"),
    )
    mark = mark_logs()
    for command in commands:
        outcome = run_as(hosts[0], gateway, *command)
        assert outcome.returncode == 1, outcome
        assert "requires role admin, but the caller is gateway pod-1" in outcome.stderr
    for listing in ("get_members", "get_cluster", "cards", "plan"):
        outcome = run_as(hosts[0], gateway, listing)
        assert (outcome.returncode, "requires role" in outcome.stdout + outcome.stderr) == (0, False)
    assert audit(hosts[0], "RemoveNode", "gateway pod-1", after=mark)["result"] == "PERMISSION_DENIED"


def test_gateway_cannot_write_to_etcd(hosts: list[ClusterHost], gateway: Issued) -> None:
    async def attempt() -> None:
        credentials = tls.ReloadingCredentials(gateway.files)
        endpoints = [f"{host.address}:2379" for host in hosts]
        async with EtcdClient(endpoints, call_seconds=SECONDS, credentials=credentials) as client:
            assert len((await read_snapshot(client)).hosts) == 3
            for operation in (
                kv.put(b"/cluster/x", b""),
                kv.delete(b"/akv/leader"),
                kv.get(b"/akv/pki/names/alice"),
            ):
                with pytest.raises(RequestRefused) as caught:
                    await client.txn([], [operation])
                assert caught.value.refusal is Refusal.PERMISSION_DENIED

    asyncio.run(attempt())


def test_a_running_cluster_has_no_private_record_that_a_gateway_could_watch(hosts: list[ClusterHost]) -> None:
    async def keys() -> list[bytes]:
        credentials = tls.ReloadingCredentials(CredentialFiles.in_directory(hosts[0].pki_dir))
        endpoints = [f"{hosts[0].address}:2379"]
        async with EtcdClient(endpoints, call_seconds=SECONDS, credentials=credentials) as client:
            return [pair.key for pair in (await client.range(b"\0", b"\0")).kvs]

    assert [
        key for key in asyncio.run(keys()) if not key.startswith((schema.PRIVATE_PREFIX, *PREFIXES))
    ] == []


def report(host: ClusterHost, issued: Issued, *namespaces: list[str]) -> list[grpc.StatusCode]:
    """Send one report for each list of namespaces, all at once and under invented IDs.

    As a gateway does, it repeats a report under the same ID while the leader is too busy to answer in time.
    """

    async def deliver(stub: cache_pb2_grpc.CacheServiceAsyncStub, names: list[str]) -> grpc.StatusCode:
        request = cache_pb2.ReportGatewayRequest(gateway_id=str(uuid4()), namespaces=dict.fromkeys(names, ""))
        while True:
            code = await stub.ReportGateway(request, timeout=SECONDS).code()
            if code is not grpc.StatusCode.UNAVAILABLE:
                return code
            await asyncio.sleep(0.2)

    async def send() -> list[grpc.StatusCode]:
        credentials = tls_channel.channel_credentials(issued.files.load())
        async with grpc.aio.secure_channel(host.api, credentials, tls_channel.TLS_OPTIONS) as channel:
            stub: cache_pb2_grpc.CacheServiceAsyncStub = cache_pb2_grpc.CacheServiceStub(channel)
            async with asyncio.timeout(SECONDS):
                return await asyncio.gather(*(deliver(stub, names) for names in namespaces))

    return asyncio.run(send())


def test_a_flood_of_reports_harms_only_its_certificate(
    hosts: list[ClusterHost], gateway: Issued, tmp_path: Path
) -> None:
    """Threat model: a gateway cannot displace other gateways' reports or calls, or make the cluster appear to
    have lost its quorum.
    """
    leader = wait_until(lambda: wait_quorum(hosts[0], 3)["leader"], "a leader", every=0.2)
    follower = next(host for host in hosts if host.name != leader)
    flooder = issue(follower, "gateway", "flooder", tmp_path)
    refused = grpc.StatusCode.RESOURCE_EXHAUSTED

    def names(call: int, count: int) -> list[str]:
        return [f"{call}-{index}".ljust(128, "x") for index in range(count)]

    def listed() -> set[str]:
        return {namespace["name"] for namespace in cli_json(follower, "namespace", "list")["namespaces"]}

    mark = mark_logs()
    assert report(follower, flooder, *[names(0, 5800)] * 100) == [refused] * 100  # 780 KB each
    assert audit(follower, "ReportGateway", "gateway flooder", after=mark)["result"] == refused.name
    assert report(follower, flooder, *(names(call, 1024) for call in range(20))).count(refused) == 16
    assert report(follower, gateway, ["honest"]) == [grpc.StatusCode.OK]
    alarms = json.loads(run_as(follower, gateway, "alarms").stdout)["alarms"]
    assert ("reports-refused", "flooder") in {(alarm["name"], alarm["subject"]) for alarm in alarms}
    assert "no-quorum" not in {alarm["name"] for alarm in alarms}
    assert "honest" in listed()
    cli_json(follower, "pki", "revoke", "--name", "flooder")
    wait_until(lambda: listed() == {"honest"}, "its reports are dropped", SECONDS, every=0.2)


def test_gateway_renews_its_own_certificate(hosts: list[ClusterHost], tmp_path: Path) -> None:
    issued = issue(hosts[0], "gateway", "pod-2", tmp_path / "pod-2")
    before = issued.files.load()
    outcome = run_as(hosts[1], issued, "pki", "renew")
    assert outcome.returncode == 0, outcome.stderr
    after = issued.files.load()
    assert after.identity == before.identity
    assert after.certificate != before.certificate


@pytest.mark.parametrize(("days", "renewed_days"), [(2, 2), (800, 365)])
def test_renewal_never_lengthens_the_lifetime(
    hosts: list[ClusterHost], tmp_path: Path, days: int, renewed_days: int
) -> None:
    options = ("--role", "gateway", "--name", f"pod-{days}d", "--days", str(days))
    cli_json(hosts[0], "pki", "issue", *options, "--out", str(tmp_path))
    files = CredentialFiles.in_directory(tmp_path)
    own = ("--ca", str(files.ca), "--cert", str(files.certificate), "--key", str(files.key))
    for _ in range(2):
        assert run_cli("--host", hosts[0].api, *own, "pki", "renew").returncode == 0
        assert pki.lifetime(files.load().certificate) == timedelta(days=renewed_days)


def refuses(host: ClusterHost, issued: Issued) -> bool:
    return run_as(host, issued, "get_members").returncode == 1


def test_revoked_administrator_is_refused_by_every_host(hosts: list[ClusterHost], tmp_path: Path) -> None:
    mallory = issue(hosts[0], "admin", "mallory", tmp_path / "mallory")
    assert run_as(hosts[1], mallory, "get_members").returncode == 0
    assert run_cli("--host", hosts[0].cli_target, "pki", "revoke", "--name", "mallory").returncode == 0
    for host in hosts:
        wait_until(partial(refuses, host, mallory), f"{host.name} rejects the name", SECONDS)
    assert "the certificates of admin mallory were revoked" in run_as(hosts[2], mallory, "pki", "show").stderr


def test_host_joins_only_as_itself(hosts: list[ClusterHost]) -> None:
    """Threat model: without abusing the CA key or etcd, a host cannot join under another host's name, or
    evade revocation by rejoining.
    """
    files = CredentialFiles.in_directory(hosts[1].pki_dir)

    async def attempt() -> tuple[grpc.StatusCode, str]:
        credentials = tls_channel.channel_credentials(files.load())
        options = list(tls_channel.TLS_OPTIONS)
        async with grpc.aio.secure_channel(hosts[0].api, credentials, options=options) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await stub.JoinCluster(cluster_pb2.JoinClusterRequest(host="host-3"), timeout=SECONDS)
            return caught.value.code(), caught.value.details() or ""

    code, expected = asyncio.run(attempt())
    assert code is grpc.StatusCode.PERMISSION_DENIED
    assert "host host-2 cannot join as 'host-3'" in expected


def test_missing_foreign_and_wrong_role_certificates_are_rejected(
    hosts: list[ClusterHost], tmp_path: Path
) -> None:
    """Threat model: a network attacker cannot call the cluster API or etcd."""
    host, ours = hosts[0], authority_of(hosts[0], tmp_path)
    ca = ours.authority.certificate_pem
    other = TestAuthority(tmp_path / "other").issue(Role.ADMIN, "eve").load()
    assert status(host, grpc.ssl_channel_credentials(ca))[0] is grpc.StatusCode.UNAVAILABLE
    foreign = grpc.ssl_channel_credentials(ca, other.key_pem, other.certificate_pem)
    assert status(host, foreign)[0] is grpc.StatusCode.UNAVAILABLE
    valid = ours.issue(Role.ADMIN, "bob").load()
    assert status(host, tls_channel.channel_credentials(valid))[0] is grpc.StatusCode.OK
    key, eve = pki.new_key(), pki.Identity(Role.ADMIN, "eve")
    nameless = ours.issue_unchecked(key.public_key(), eve, common_name=False)
    code, expected = status(host, grpc.ssl_channel_credentials(ca, pki.key_pem(key), nameless))
    assert code is grpc.StatusCode.UNAUTHENTICATED
    assert "0 common names" in expected
    code, expected = status(host, tls_channel.channel_credentials(ours.issue(Role.AGENT, "gpu-1").load()))
    assert code is grpc.StatusCode.PERMISSION_DENIED
    assert "requires role admin or gateway or host" in expected


def test_expired_certificate_is_refused(hosts: list[ClusterHost], tmp_path: Path) -> None:
    ours, key, bob = authority_of(hosts[0], tmp_path), pki.new_key(), pki.Identity(Role.ADMIN, "bob")
    ends = {timedelta(hours=1): grpc.StatusCode.OK, timedelta(minutes=-1): grpc.StatusCode.UNAVAILABLE}
    for end, expected in ends.items():
        pem = ours.issue_unchecked(key.public_key(), bob, begin=timedelta(days=-2), end=end)
        credentials = grpc.ssl_channel_credentials(ours.authority.certificate_pem, pki.key_pem(key), pem)
        assert status(hosts[0], credentials)[0] is expected


def test_clustercli_explains_certificate_errors(
    hosts: list[ClusterHost], admin: Issued, tmp_path: Path
) -> None:
    """Covers no certificate, another cluster's certificate, and a host certificate passed as the CA."""
    bare = run_cli("--host", hosts[0].api, "get_cluster")
    assert bare.returncode == 3
    assert "--ca, --cert and --key" in bare.stderr
    other = Issued(TestAuthority(tmp_path / "other").issue(Role.ADMIN, "eve"))
    foreign = run_as(hosts[0], other, "get_cluster")
    assert foreign.returncode == 3
    assert "did not present a host certificate of this cluster" in foreign.stderr
    peer = admin.files
    wrong = run_cli(
        "--host", hosts[0].api, "--ca", str(hosts[0].pki_dir / "cert.pem"),
        "--cert", str(peer.certificate), "--key", str(peer.key), "get_cluster",
    )  # fmt: skip
    assert wrong.returncode == 2
    assert "is not a CA certificate" in wrong.stderr
    half = run_cli("--host", hosts[0].api, "--ca", str(peer.ca), "get_cluster")
    assert half.returncode == 2
    assert "--cert, --key is missing" in half.stderr


def test_join_needs_an_unused_token(hosts: list[ClusterHost], tmp_path: Path) -> None:
    token = cli_json(hosts[0], "pki", "token")["token"]
    asyncio.run(enroll(hosts[0].address, parse_join_token(token), "host-7", "192.0.2.7"))
    late = ClusterHost("host-8", LoopbackNet.pick().host(8), tmp_path / "host-8", secure=True)
    late.set_cards()
    late.configure()
    late.start()
    try:
        for options, expected in (
            ((), "has no certificate: pass --token to add_node"),
            (("--token", "akv1.x"), "not a join token"),
            (("--token", token), "already used"),
        ):
            outcome = run_cli("--host", late.cli_target, "add_node", "-n", hosts[0].api, *options)
            assert outcome.returncode == 1, outcome
            assert expected in outcome.stderr
        with pytest.raises(OSError, match="refused"):
            socket.create_connection((late.address, API_PORT), timeout=SECONDS)
    finally:
        late.stop()


def test_removed_host_joins_again_with_its_certificate(hosts: list[ClusterHost]) -> None:
    cli_json(hosts[0], "remove_node", "-n", "host-2")
    cli_json(hosts[1], "add_node", "-n", hosts[0].api)
    wait_voters(hosts[0], 3, 60.0)


def test_host_rejoins_after_an_address_change(hosts: list[ClusterHost]) -> None:
    moved = hosts[2]
    moved.running.stop()
    moved.address = moved.address.rsplit(".", 1)[0] + ".9"
    moved.configure()
    moved.start()

    def at_new_address() -> bool:
        members = cli_json(hosts[0], "get_members")["members"]
        urls = [m["peer_urls"] for m in members if m["host"] == moved.name and not m["learner"]]
        return urls == [[f"https://{moved.address}:2380"]]

    wait_until(at_new_address, "the member at the new address", 60.0, every=0.5)
    wait_quorum(moved, 3)
