"""Short-lived certificates of real hosts, a gateway and an agent: renewal, expiry and the runbook."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from controlplane.etcd.endpoints import PROBES_BEFORE_NEW_CHANNEL
from controlplane.security import pki
from controlplane.security.credentials import CredentialFiles
from tests.support.addresses import LoopbackNet
from tests.support.agents import key_paths, write_config
from tests.support.cli import run_cli
from tests.support.cluster_hosts import ClusterHost, card, cli_json, cluster_hosts, get_alarms, join_all
from tests.support.grpc_peers import RecordingDataplane, serials
from tests.support.pki import TestAuthority
from tests.support.pod import Pod
from tests.support.procs import START, Program, mark_logs, python_module, wait_until
from tests.support.runbook import follow_runbook

LIFETIME_SECONDS = 30
TIMEOUT = 120.0


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ClusterHost]]:
    directory, lifetime = tmp_path_factory.mktemp("hosts"), str(LIFETIME_SECONDS)
    with cluster_hosts(
        directory, LoopbackNet.pick(), 2, secure=True, AWC_CERTIFICATE_SECONDS=lifetime
    ) as started:
        join_all(started)
        yield started


def issue(host: ClusterHost, role: str, directory: Path, *options: str) -> CredentialFiles:
    cli_json(
        host, "pki", "issue", "--role", role, "--name", directory.name, "--out", str(directory), *options
    )
    return CredentialFiles.in_directory(directory)


def certificate_alarms(host: ClusterHost) -> set[tuple[str, str]]:
    return {alarm for alarm in get_alarms(host) if alarm[0].startswith("certificate-")}


def test_renewal_and_recovery_after_expiry(hosts: list[ClusterHost], tmp_path: Path) -> None:
    first, second = hosts
    issue(first, "admin", tmp_path / "alice", "--days", "1")
    with (
        ExitStack() as stack,
        follow_runbook("Renew a certificate", {"storage-1": first}, tmp_path) as runbook,
    ):
        keys = key_paths(issue(first, "gateway", tmp_path / "pod-1"))
        pod = Pod(tmp_path / "pod", [first.api], cluster_security="mtls", cluster_poll_ms=1000, **keys)
        dataplane = RecordingDataplane(pod.socket)
        stack.callback(dataplane.stop)
        stack.callback(pod.stop)
        gateway = pod.start()
        keys = key_paths(issue(first, "agent", tmp_path / "gpu-1"))
        config = write_config(tmp_path / "agent", "gpu-1", first.api, **keys)
        agent = Program(python_module("controlplane.fleet.agent", "--config", str(config)))
        stack.callback(agent.kill)
        for program in (gateway, agent):
            program.wait_event("Certificate renewed", TIMEOUT, after=START)
        for host in hosts:
            host.running.wait_event("certificate renewed", TIMEOUT, after=START)
        assert "gpu-1" in runbook.step()

        # The hosts stay down until every certificate has expired, including their own.
        mark = mark_logs()
        for host in hosts:
            host.running.stop()
        for program in (gateway, agent):
            unusable = program.wait_event("Certificate unusable", TIMEOUT, after=mark)
            assert "pki renew --dir" in unusable["reason"]
            # An attempt before the last renewal may have timed out, which is logged too.
            newest_first = [event["event"] for event in reversed(program.events())]
            since_renewal = newest_first[: newest_first.index("Certificate renewed")]
            assert since_renewal.count("Certificate expires soon") == 1
        own = CredentialFiles.in_directory(second.pki_dir).load(allow_expired=True).certificate
        wait_until(lambda: pki.utc_now() > own.not_valid_after_utc, "the host's expiry", TIMEOUT)
        for host in hosts:
            host.start()
        expired = {("certificate-expired", "pod-1"), ("certificate-expired", "gpu-1")}
        wait_until(lambda: certificate_alarms(second) == expired, "alarms for both", TIMEOUT, every=0.5)

        mark = mark_logs()
        variables = {"HOST": first.address, "ADMIN": tmp_path / "alice"}
        assert "gateway pod-1" in runbook.step({**variables, "DIR": tmp_path / "pod-1"})
        assert "agent gpu-1" in runbook.repeat({**variables, "DIR": tmp_path / "gpu-1"})
        second.set_cards(card(2), card(3))
        dataplane.wait_plan(lambda plan: "L0P3" in serials(plan), "the gateway follows again")
        agent.wait_event("Connected to the leader", TIMEOUT, after=mark)
        wait_until(lambda: not certificate_alarms(first), "no alarms", TIMEOUT, every=0.5)
        for program in (gateway, agent):
            assert len(program.events("Certificate unusable")) == 1
        # Only a channel that was opened just before the expiry may still have tried a handshake.
        assert gateway.tail(10_000).count("CERTIFICATE_EXPIRED") <= PROBES_BEFORE_NEW_CHANNEL
        assert "certificate has expired" not in first.running.tail(10_000)


def test_issue_and_renew_replace_no_other_file(hosts: list[ClusterHost], tmp_path: Path) -> None:
    files = issue(hosts[0], "admin", tmp_path / "bob", "--days", "1")
    foreign = tmp_path / "ca.pem"
    foreign.write_text("another program's CA")
    options = ("--role", "admin", "--name", "carol", "--out", str(tmp_path))
    assert run_cli("--host", hosts[0].cli_target, "pki", "issue", *options).returncode == 1
    assert foreign.read_text() == "another program's CA"
    foreign.write_bytes(files.ca.read_bytes())
    cli_json(hosts[0], "pki", "issue", *options)

    def renew(certificate: Path, key: Path) -> int:
        credentials = ("--ca", str(files.ca), "--cert", str(certificate), "--key", str(key))
        return run_cli("--host", hosts[0].api, *credentials, "pki", "renew").returncode

    both = tmp_path / "both.pem"
    both.touch(0o600)
    both.write_bytes(files.certificate.read_bytes() + files.key.read_bytes())
    assert renew(both, both) == 2
    assert files.key.read_bytes() in both.read_bytes()
    files.ca.write_text(f"# A comment\n{files.ca.read_text()}")
    assert renew(files.certificate, files.key) == 0
    assert files.ca.read_text().startswith("# A comment")


def test_renew_rejects_revoked_names_and_foreign_certificates(
    hosts: list[ClusterHost], tmp_path: Path
) -> None:
    revoked = issue(hosts[0], "agent", tmp_path / "retired")
    cli_json(hosts[0], "pki", "revoke", "--name", "retired")
    forged = TestAuthority(tmp_path).issue(pki.Role.ADMIN, "mallory")
    for files, reason in ((revoked, "was revoked"), (forged, "not from this cluster's CA")):
        before = files.certificate.read_bytes()
        outcome = run_cli("--host", hosts[0].cli_target, "pki", "renew", "--dir", str(files.ca.parent))
        assert reason in outcome.stderr
        assert files.certificate.read_bytes() == before
