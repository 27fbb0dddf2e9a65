"""Truncate the files that akv's programs read at every byte. None may be mistaken for different content.

member.json, etcd's WAL and the software card's store have their own tests.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.json_format import MessageToJson

from controlplane.base.config.errors import ConfigError
from controlplane.cluster.etcd.runner import read_exit_reason
from controlplane.cluster.monitoring.scrape_config import write_changed
from controlplane.cluster.settings import load_settings
from controlplane.exporters.ping_targets import PingTarget, PingTargetsError, encode_targets, parse_targets
from controlplane.exporters.ping_targets import ping_targets as targets_of
from controlplane.fleet.agent.engines.environment import MANIFEST, DesiredEngine, Environment
from controlplane.fleet.agent.files import DocumentError, read_document
from controlplane.fleet.agent.launcher import WaitingStart, WaitingStartStore
from controlplane.fleet.agent.process_id import ProcessId
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.fleet.agent.shards.spec import ShardSpec
from controlplane.fleet.agent.shards.state import INTENT, SPEC, STATE, Intent, ShardDir, ShimState
from controlplane.fleet.agent.state import FILE, AgentState
from controlplane.gateway.config.namespace_secrets import load_namespace_secrets
from controlplane.gateway.config.schema import load_gateway_config
from controlplane.gateway.dataplane import plan_to_message
from controlplane.gateway.saved_plan import PLAN_FILE
from controlplane.gateway.state import PIN_FILE, StateDir
from controlplane.security import pki
from controlplane.security.credentials import CredentialsError, read_private, write_file
from controlplane.security.pki import Role
from dataplane.host import HOST_UUID_FILE, host_uuid
from tests.support.addresses import LoopbackNet
from tests.support.dataplane import make_plan
from tests.support.pki import TestAuthority
from tests.support.softcard import Card, card_cli

UUID = "6f3c1fb0-6a8f-4b5e-9d62-0c1b0a5d7e11"
SHARD = ShardSpec("m-0-0", "m/0", "m", "p", 1, "llamacpp", "0.1", ("/bin/true",))


def prefixes(path: Path) -> Iterator[bytes]:
    """Truncate the file to each length, skipping cuts that remove only whitespace, then restore it."""
    whole = path.read_bytes()
    for kept in range(len(whole)):
        path.write_bytes(whole[:kept])
        if whole[:kept].strip() != whole.strip():
            yield whole[:kept]
    path.write_bytes(whole)


def test_truncated_cluster_pin_is_taken_from_the_saved_plan(tmp_path: Path) -> None:
    with StateDir(tmp_path) as state:
        state.pin(UUID)
        for _ in prefixes(tmp_path / PIN_FILE):
            assert state.pinned_uuid() is None
        (tmp_path / PLAN_FILE).write_text(MessageToJson(plan_to_message(make_plan([], cluster=UUID), 0)))
        for _ in prefixes(tmp_path / PIN_FILE):
            assert state.pinned_uuid() == UUID
            assert (tmp_path / PIN_FILE).read_text().strip() == UUID


def test_truncated_ping_targets_are_rejected() -> None:
    targets = targets_of("storage-1", [PingTarget("storage-2", "127.0.0.2"), PingTarget("storage-3", "::1")])
    whole = encode_targets(targets)
    for kept in range(len(whole)):
        try:
            assert parse_targets(whole[:kept]) == targets
        except PingTargetsError:
            assert whole[:kept].strip() != whole.strip()


def test_truncated_card_record_fails_the_listing(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    """A failed listing changes nothing, whereas an empty one would remove the card."""
    with Card(tmp_path / "state", loopback_net.host(1)) as card:
        path = card.state_dir / f"{card.serial}.card.json"
        whole = path.read_bytes()
        for kept in range(len(whole)):
            path.write_bytes(whole[:kept])
            listed = card_cli("list", "--json", "--state-dir", str(card.state_dir))
            if listed.returncode == 0:
                assert [c["serial"] for c in json.loads(listed.stdout)["cards"]] == [card.serial]
            else:
                assert path.name in listed.stderr
                assert not listed.stdout
        path.write_bytes(whole)


@pytest.mark.parametrize("name", ["ca.pem", "cert.pem", "key.pem", "ca.key"])
def test_truncated_credentials_are_rejected(tmp_path: Path, name: str) -> None:
    """They must never load as another identity or CA."""
    authority = TestAuthority(tmp_path)
    files = authority.issue(Role.HOST, "storage-1")
    ca_key = files.key.with_name("ca.key")
    write_file(ca_key, pki.key_pem(authority.authority.key), private=True)
    path = files.key.with_name(name)
    whole = path.read_bytes()
    good = files.load()
    for kept in range(len(whole)):
        path.write_bytes(whole[:kept])
        try:
            assert files.load() == good
            found = pki.load_authority(good.ca_pem, read_private(ca_key), pki.utc_now())
            assert found.certificate == authority.authority.certificate
        except (CredentialsError, pki.PkiError):
            assert whole[:kept].strip() != whole.strip(), name


def test_truncated_agent_state_never_repeats_an_incarnation(tmp_path: Path) -> None:
    with AgentState(tmp_path) as state:
        first = state.next_incarnation(1000.0)
        path = tmp_path / FILE
        whole = path.read_bytes()
        for kept in range(len(whole)):
            path.write_bytes(whole[:kept])
            if whole[:kept].strip() != whole.strip():
                with pytest.raises(DocumentError):
                    read_document(path, dict)
            assert state.next_incarnation(1001.0) > first


def test_truncated_shard_records_are_rejected_or_use_the_default_intent(tmp_path: Path) -> None:
    """An unreadable record must not drain, stop or start a shard."""
    shard = ShardDir(tmp_path / SHARD.shard_id)
    shard.create(SHARD, "token")
    state = ShimState("token", "running", ProcessId(7, 11, "b"), ProcessId(8, 12, "b"), 1000.0)
    shard.write_state(state)
    shard.write_intent(Intent(desired="drain", ready=True, drain_until=2000.0, drain_seconds=60.0))
    for _ in prefixes(shard.path / SPEC):
        with pytest.raises(DocumentError, match=SPEC):
            shard.spec()
    for _ in prefixes(shard.path / STATE):
        with pytest.raises(DocumentError, match=STATE):
            shard.state()
    for _ in prefixes(shard.path / INTENT):
        assert shard.intent() == Intent()
    assert (shard.spec(), shard.state()) == ((SHARD, "token"), state)


def test_torn_exit_record_is_rejected(tmp_path: Path) -> None:
    """The record overwrites preallocated spaces, so a torn write is padded with them."""
    shard = ShardDir(tmp_path / SHARD.shard_id)
    shard.create(SHARD, "token")
    state = ShimState("token", "exited", ProcessId(7, 11, "b"), None, 1000.0)
    shard.write_final_state(state)
    assert shard.state() == state
    whole = (shard.path / STATE).read_bytes()
    for kept in range(len(whole.rstrip())):
        (shard.path / STATE).write_bytes(whole[:kept].ljust(len(whole)))
        with pytest.raises(DocumentError, match=STATE):
            shard.state()


def test_truncated_pending_start_is_ignored(tmp_path: Path) -> None:
    starts = WaitingStartStore(tmp_path)
    start = WaitingStart(SHARD, "weights", 1000.0)
    starts.put(start)
    for _ in prefixes(tmp_path / f"{SHARD.shard_id}.json"):
        assert starts.read() == []
    assert starts.read() == [start]


def test_truncated_engine_manifest_marks_the_install_incomplete(tmp_path: Path) -> None:
    """The engine is then reinstalled."""
    engine = Environment(tmp_path, DesiredEngine("llamacpp", "0.1"))
    engine.python.parent.mkdir(parents=True)
    engine.python.touch()
    engine.finish({"a": "1"})
    assert engine.is_complete()
    for _ in prefixes(engine.path / MANIFEST):
        assert not engine.is_complete()


def test_truncated_host_uuid_is_replaced_once(tmp_path: Path) -> None:
    whole = host_uuid(tmp_path)
    for _ in prefixes(tmp_path / HOST_UUID_FILE):
        replaced = host_uuid(tmp_path)
        assert host_uuid(tmp_path) == replaced != whole
    assert host_uuid(tmp_path) == whole


def test_truncated_prometheus_files_are_rewritten(tmp_path: Path) -> None:
    files = {"targets/cards.json": '[{"targets": ["a:1"]}]\n', "prometheus.yml": "global: {}\n"}
    write_changed(tmp_path, files)
    for name, content in files.items():
        for _ in prefixes(tmp_path / name):
            assert write_changed(tmp_path, files) == [name]
            assert (tmp_path / name).read_text() == content


def test_truncated_etcd_log_yields_the_last_complete_entry(tmp_path: Path) -> None:
    log, output = tmp_path / "etcd.log", tmp_path / "etcd.out"
    entries = [json.dumps({"level": "fatal", "msg": "m", "error": error}) for error in ("first", "second")]
    log.write_text("\n".join(entries) + "\n")
    reasons = {read_exit_reason(log, 0, output) for _ in prefixes(log)}
    assert reasons == {"", "m: first"}
    assert read_exit_reason(log, 0, output) == "m: second"


ENV = """\
# Settings of this host's cluster service
AWC_HOST=storage-1
AWC_ADDRESS=192.0.2.10
AWC_WITNESS=0
AWC_DATA_DIR=/srv/etcd
AWC_CARD_CLI="akv-softcard list --json"
AWC_STATE_DIR=/srv/awide-cluster
"""
SERIALS = "AWC_XDP_SERIALS=xdp0:L0P0,xdp1:L0P1\n"


@pytest.mark.parametrize(("name", "text"), [("awide-cluster.env", ENV), ("adpcli_compat.env", SERIALS)])
def test_truncated_settings_load_or_fail_with_one_line(tmp_path: Path, name: str, text: str) -> None:
    """AWC_STATE_DIR is last, so a truncated file finds no member.json and starts no etcd."""
    (tmp_path / name).write_text(text)
    messages = []
    for part in prefixes(tmp_path / name):
        try:
            settings = load_settings(tmp_path, {})
        except ConfigError as error:
            messages.append(str(error))
        else:
            assert settings.state_dir != Path("/srv/awide-cluster"), part
    assert messages
    assert not any("\n" in message for message in messages)


def test_truncated_yaml_loads_or_raises_config_error(tmp_path: Path) -> None:
    gateway, agent = tmp_path / "gateway.yaml", tmp_path / "agent.yaml"
    gateway.write_text(
        "cluster_hostname: storage-1,storage-2\nnum_dbs: 128\nport: 5557\nshared_storage: true\n"
        f"cluster_security: insecure-loopback\nstate_dir: {tmp_path}\ncore_list: '0,1'\n"
    )
    agent.write_text(
        "node_id: gpu-1\naddress: 127.0.0.1\ncluster_hostname: 127.0.0.1\n"
        "cluster_security: insecure-loopback\nweight_roots:\n  - path: /srv/weights\n"
    )
    refused = 0
    for _ in prefixes(gateway):
        try:
            load_gateway_config(gateway)
        except ConfigError:
            refused += 1
    for _ in prefixes(agent):
        try:
            AgentConfig.load_yaml(agent, {})
        except ConfigError:
            refused += 1
    assert refused > 100


def test_truncated_secrets_file_yields_no_partial_secret(tmp_path: Path) -> None:
    secrets = {"one": bytes(range(32)), "two": bytes(32)}
    path = tmp_path / "secrets.yaml"
    path.touch(mode=0o600)
    path.write_text("".join(f'{name}: "{secret.hex()}"\n' for name, secret in secrets.items()))
    for _ in prefixes(path):
        try:
            found = load_namespace_secrets(path)
        except ConfigError:
            continue
        assert found.items() <= secrets.items()
