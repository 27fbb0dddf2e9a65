"""The installed units work as the users of docs/cluster/security.md, and can do no more than it says."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateway_yaml import changed
from tests.support.privileges import assert_least_privilege, unit_processes
from tests.support.systemd_host import INSTALLER, PYTHON, SystemdHost, systemd_host

CERTIFICATES = "/etc/akv/gateway"
SECRET = "/etc/adp/awide-cluster/card.secret"
SHARDS = "/sys/fs/cgroup/system.slice/system-akv.slice/akv-shards.service"
AS_ENGINE = "runuser -u nobody -g inference --"
GATEWAY_YAML = f"cluster_hostname: 127.0.0.1\ndhchap_secret_file: {SECRET}\n"
SECOND_YAML = f"""
cluster_hostname: 127.0.0.1
dhchap_secret_file: {SECRET}
client_socket: /run/akv/second/engines/gateway.sock
client_socket_group: nogroup
dataplane_socket: /run/akv/second/dataplane.sock
status_file: /run/akv/second/status.prom
state_dir: /var/lib/akv/server/second
"""
MODEL_YAML = """
name: stand-in
replicas: 1
profiles:
  - name: only
    engine: process
    gateway: true
    drain_seconds: 0
    arguments: [/usr/local/bin/vllm, serve, model]
"""
# A stand-in, which loads the published client under the unit's restrictions.
VLLM = f"""#!{PYTHON}
import os, pathlib, akv_client
assert akv_client.__file__.startswith("/var/lib/akv/engines/")
assert os.access(os.environ["AKV_GATEWAY_SOCKET"], os.W_OK)
(pathlib.Path.home() / "started").touch()
os.execvp("sleep", ["sleep", "1d"])
"""
# The value is large enough for a local read.
CLIENT = """
import sys, akv_client
action, namespace, *socket = sys.argv[1:]
client = akv_client.connect(*socket, namespace=namespace, timeout=60)
value, buffer = bytes(range(256)) * 4096, bytearray(1 << 20)
if action == "put":
    client.put(["key"], [value])
if action == "clear":
    client.clear_namespace()
[(status, _)] = client.get(["key"], [buffer])
print("hit" if buffer == value else status.name)
"""
# Signs the certificate in a directory again, so that it is due for renewal.
AGE = """
import sys
from datetime import timedelta
from pathlib import Path
from controlplane.security import pki
ca, path = Path("/var/lib/awide-cluster/pki"), Path(sys.argv[1], "cert.pem")
authority = pki.Authority(
    pki.load_certificate((ca / "ca.pem").read_bytes()), pki.load_key((ca / "ca.key").read_bytes())
)
old = path.read_bytes()
issued = pki.utc_now() - timedelta(days=300)
pki.check_validity = lambda *_: None  # the CA is younger than that
new = pki.issue(authority, pki.load_certificate(old).public_key(), pki.identity_of(old), issued)
path.write_bytes(pki.to_pem(new))
"""


def client(action: str, namespace: str = "test", socket: str = "") -> str:
    """Return a command that prints `hit`, or the status of the miss."""
    return f"{AS_ENGINE} {PYTHON} - {action} {namespace} {socket} <<'END'{CLIENT}END"


def wait_client(host: SystemdHost, command: str, outcome: str = "hit") -> None:
    host.wait(f'[ "$({command}\n)" = {outcome} ]')


@pytest.fixture(scope="module")
def host(dist: Path, log_dir: Path) -> Iterator[SystemdHost]:
    """A single server that has become a cluster host, with a gateway. Its namespace `cleared` was cleared."""
    # Without podman's own filter, which denies io_uring, only the units' filters apply.
    with systemd_host("storage-1", {"/dist": dist}, log_dir, ["--security-opt=seccomp=unconfined"]) as host:
        host.shell(f"{INSTALLER} --capacity 256M /srv/card")
        for namespace in ("test", "cleared"):
            wait_client(host, client("put", namespace))
        host.shell(client("clear", "cleared"))
        assert_least_privilege(host.shell)
        assert not host.succeeds("id awide")

        host.shell(f"{INSTALLER} --host storage-1")
        host.wait("test -S /run/awide-cluster/admin.sock")
        host.shell("clustercli create_cluster --name kv-cache")
        host.shell(f"umask 077; clustercli pki issue --role gateway --name gpu-1 --out {CERTIFICATES}")
        host.shell(f"umask 077; cat >{CERTIFICATES}.yaml", GATEWAY_YAML)
        host.shell("systemctl reload akv-serve")
        wait_client(host, client("get"))
        yield host


def test_only_the_opener_is_root_and_only_awide_has_the_cluster_keys(host: SystemdHost) -> None:
    """Threat model: under the installed unit, a gateway cannot read the CA key, or change its settings, its
    key or the list of drives. As the installed unit, a card cannot read the CA key, or make the root process
    that opens its drives open any other file.
    """
    assert_least_privilege(host.shell)
    processes = unit_processes(host.shell, SECRET)
    assert {process.unit for process in processes if not process.readable} == {
        "akv-card-exporter",
        "akv-ping-exporter",
    }


def test_clear_of_the_single_server_still_holds(host: SystemdHost) -> None:
    assert host.shell(client("get", "cleared")) == "MISS"


def test_gateway_cannot_change_its_settings_or_keys(host: SystemdHost) -> None:
    """Threat model: under the installed unit, a gateway cannot read the CA key, or change its settings, its
    key or the list of drives.
    """
    own = {"/var/lib/akv/server/plan.json", "/run/akv/status.prom"}
    others = [SECRET, f"{CERTIFICATES}.yaml", f"{CERTIFICATES}/key.pem"]
    others += ["/etc/akv", "/etc/akv/serve.env", "/var/lib/akv/drives.json"]
    host.shell(f"stat {' '.join(others)}")
    gateway = [p for p in unit_processes(host.shell, *own, *others) if "serve-gateway.yaml" in p.command]
    assert [set(process.writable) for process in gateway] == [own]
    assert host.shell("ls -A /run/akv/engines") == "gateway.sock"
    for path in ("/run/akv/engines", f"{CERTIFICATES}/key.pem"):
        assert not host.succeeds(f"runuser -u akv-serve -- mv {path} {path}.old")


def test_gateway_reads_the_local_cards_drive(host: SystemdHost) -> None:
    host.wait("grep local_reads{ /run/akv/status.prom")
    assert 'state="on"' in host.shell("grep local_reads{ /run/akv/status.prom")
    host.wait(f"{client('get')}\ngrep -E '^xkv_.*local_gets_total.* [1-9]' /run/akv/status.prom")


def test_gateway_renews_its_certificate_also_after_root_has(host: SystemdHost) -> None:
    host.shell(f"clustercli pki renew --dir {CERTIFICATES}")
    mark = host.mark_journal()
    host.shell(f"{PYTHON} - {CERTIFICATES}", AGE)
    host.wait_journal("akv-serve", "Certificate renewed", after=mark)


def test_two_programs_serve_another_group_as_a_second_gateway(host: SystemdHost) -> None:
    socket = "/run/akv/second/gateway.sock"
    host.shell("cat >/etc/akv/second.yaml", SECOND_YAML)
    for program in ("dataplane", "control"):
        unit = f"--unit second-{program} --uid akv-serve --property SupplementaryGroups=nogroup"
        host.shell(f"systemd-run {unit} akv-{program} --config /etc/akv/second.yaml")
    wait_client(host, client("get", socket=socket).replace("-g inference", "-g nogroup"))
    assert host.shell(client("get", socket=socket)) != "hit"
    host.shell("systemctl stop second-{control,dataplane}")


def test_installer_refuses_settings_that_would_stop_a_gateway(host: SystemdHost) -> None:
    pid = host.show("akv-serve", "MainPID")
    host.shell(f"echo 'newer_setting: 1' >>{CERTIFICATES}.yaml")
    assert "newer_setting" in host.shell(f"! {INSTALLER} 2>&1")
    host.shell(f"sed -i /newer_setting/d {CERTIFICATES}.yaml")
    assert host.show("akv-serve", "MainPID") == pid


def test_gpu_host_runs_the_manuals_gateway_from_copied_files(
    host: SystemdHost, dist: Path, log_dir: Path
) -> None:
    host.shell("clustercli pki issue --role gateway --name gpu-2 --out /root/gateway")
    copy = host.shell(
        f"tar -cP --numeric-owner --transform s,^/root,/etc/akv, /root/gateway {SECRET} | base64"
    )
    settings = changed(
        cluster_hostname="127.0.0.1", thread_pool_size=1, core_list="0-1", dhchap_secret_file=SECRET
    )
    with systemd_host("gpu-2", {"/dist": dist}, log_dir, network=f"container:{host.name}") as gpu:
        gpu.shell("base64 -d | tar -xP", copy)
        gpu.shell(f"{INSTALLER} --no-start")
        gpu.shell("cat >/etc/akv/gateway.yaml", settings)
        gpu.shell("systemctl enable --now akv-serve")
        gpu.wait("runuser -u nobody -- grep '^xkv_gateway_storage_groups_active 1' /run/akv/status.prom")
        gpu.shell("grep -x 'Cpus_allowed_list:.0' /proc/[0-9]*/task/*/status")
        assert_least_privilege(gpu.shell)
        assert {process.user for process in unit_processes(gpu.shell)} == {"akv-serve"}
        assert gpu.shell("find /var/lib/akv -name akv.card -o -name drives.json") == ""


def test_shard_runs_as_the_agents_user_and_outlives_it(host: SystemdHost) -> None:
    """Threat model: as the installed unit, an agent cannot read the CA key of a cluster host that it runs
    on.
    """

    def engines() -> list[int]:
        return [process.pid for process in unit_processes(host.shell) if process.command == "sleep 1d "]

    host.shell("clustercli pki issue --role agent --name storage-1-node --out /etc/akv/agent")
    host.shell(f"{PYTHON} - /etc/akv/agent", AGE)
    edits = "/^node_id:/s/:.*/: storage-1-node/; /^cluster_hostname:/s/:.*/: 127.0.0.1/"
    host.shell(f"sed -i -e '{edits}' -e '$a gateway_socket: /run/akv/gateway.sock' /etc/akv/agent.yaml")
    mark = host.mark_journal()
    host.shell("systemctl enable --now akv-shards akv-agent")
    host.wait_journal("akv-agent", "Certificate renewed", after=mark)
    host.shell("cat >/usr/local/bin/vllm; chmod 755 /usr/local/bin/vllm", VLLM)
    host.shell("cat >/root/model.yaml; clustercli fleet models apply /root/model.yaml --wait", MODEL_YAML)
    host.wait("test -e /var/lib/akv/agent-home/started")
    [engine] = engines()
    assert_least_privilege(host.shell)

    host.shell("systemctl restart akv-agent")
    host.wait("clustercli --output json doctor --node storage-1-node | grep memlock")
    assert engines() == [engine]
    doctor = json.loads(host.shell("clustercli --output json doctor --node storage-1-node || true"))
    assert not [check for check in doctor["checks"] if check["name"].endswith(" access")]

    # A machine that keeps the memory controller in cgroup v1 gives shards no cgroup, so do what a shim would.
    move = f"mkdir -p {SHARDS}/shard-test && echo 0 >{SHARDS}/shard-test/cgroup.procs"
    agent = f"/sys/fs/cgroup{host.show('akv-agent', 'ControlGroup')}"
    host.shell(f"echo 0 >{agent}/cgroup.procs; runuser -u akv-agent -- sh -c '{move}'")


def test_purge_leaves_root_a_server_with_its_blocks_and_clears(host: SystemdHost) -> None:
    wait_client(host, client("put", "cleared-in-cluster"))
    host.shell(client("clear", "cleared-in-cluster"))
    host.shell(f"cp -aH /opt/awide/builds /tmp/builds; {INSTALLER} uninstall --purge")
    assert host.shell("ls /etc/akv /var/lib/akv | grep -x agent || true") == ""
    assert host.shell("find /srv/card /run/akv /var/lib/akv/server ! -user root -o -perm /022") == ""

    host.shell(f"rm {CERTIFICATES}.yaml")
    host.shell("mkdir /opt/awide; mv /tmp/builds /opt/awide; ln -s /opt/awide/builds/* /opt/awide/venv")
    host.shell("systemd-run /opt/awide/venv/bin/akv serve --group inference /srv/card")
    wait_client(host, client("get"))
    for namespace in ("cleared", "cleared-in-cluster"):
        assert host.shell(client("get", namespace)) == "MISS"
