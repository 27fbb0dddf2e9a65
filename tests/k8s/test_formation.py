"""The cluster heals by itself, and gateways get their credentials. Each test builds on the one before."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import CommandError, Namespace, run, succeeds, wait_for
from tests.support.k8s.node import Kubernetes
from tests.support.k8s.release import SIDECARS, TEST_ENGINE, Release, install, running_pods, undisturbed
from tests.support.k8s.storage import SELECTOR, Storage, uninstall, wait_settled

SECRETS = "--selector=app.kubernetes.io/name=akv"
ANSWERED = "xkv_gateway_cluster_answered"


@pytest.fixture(scope="module")
def cluster(kubernetes: Kubernetes, log_dir: Path) -> Iterator[Release]:
    values = {"storage": {"enabled": True}, "engine": {"enabled": False}}
    with install(Release(Namespace("formation")), values, log_dir) as release:
        yield release


@pytest.fixture(scope="module")
def storage(cluster: Release) -> Storage:
    return Storage(cluster.namespace)


@pytest.fixture(scope="module")
def team(cluster: Release, log_dir: Path) -> Iterator[Release]:
    values = {"replicas": 2, "engine": TEST_ENGINE, "cluster": {"release": "akv", "namespace": "formation"}}
    with install(Release(Namespace("team")), values, log_dir) as release:
        yield release


def wait_logged(namespace: Namespace, pod: str, container: str, text: str, after: str = "") -> None:
    """Wait until the running container has logged `text`. `after` is its log up to the test's action."""

    def is_logged() -> bool:
        return text in namespace.kubectl("logs", pod, "-c", container).removeprefix(after)

    wait_for(is_logged, f"{pod} logs {text!r}")


def test_namespace_gets_credentials_only_once_it_is_allowed(
    cluster: Release, storage: Storage, team: Release
) -> None:
    """Threat model: a Kubernetes namespace cannot read the Secret of the cluster or of another namespace, or
    receive credentials before it is allowed.
    """
    pod = team.pods()[0]
    wait_logged(team.namespace, pod.name, "akv-control", "storage.allowedNamespaces")
    team.wait_metric(ANSWERED, 0)
    assert pod.call("/get/anything") == 0
    before = storage.addresses(), [pod.process(name) for name in SIDECARS]
    with undisturbed(team):
        cluster.upgrade("storage.allowedNamespaces={team}")
        wait_settled(storage, [team])
    assert (storage.addresses(), [pod.process(name) for name in SIDECARS]) == before


def test_namespace_reads_only_its_own_secret_and_its_engines_none(cluster: Release, team: Release) -> None:
    """Threat model: a Kubernetes namespace cannot read the Secret of the cluster or of another namespace, or
    receive credentials before it is allowed.
    """
    account = ("--namespace=formation", "--as=system:serviceaccount:team:default")
    secrets = [item["metadata"]["name"] for item in cluster.namespace.get("secrets", SECRETS)["items"]]
    assert len(secrets) == 3
    readable = [name for name in secrets if succeeds("kubectl", "get", "secret", name, *account)]
    assert readable == ["akv-storage-gateway-team"]
    paths = "/var/run/secrets/kubernetes.io /etc/akv /var/lib/akv"
    script = f"for path in {paths}; do test ! -e $path; done"
    team.namespace.kubectl("exec", team.pods()[0].name, "-c", "engine", "--", "sh", "-ec", script)


def test_storage_pods_cannot_obtain_a_token(cluster: Release) -> None:
    namespace = cluster.namespace
    account = "--as=system:serviceaccount:formation:akv-storage"
    name = "akv-storage-gateway-formation"
    request = json.dumps(
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "kubernetes.io/service-account-token",
            "metadata": {"name": name, "annotations": {"kubernetes.io/service-account.name": "default"}},
        }
    )
    with pytest.raises(CommandError, match="immutable"):
        namespace.kubectl("patch", "secret", name, "--patch", request, account)
    namespace.kubectl("delete", "secret", name)
    for verb in (["create"], ["apply", "--server-side"]):
        with pytest.raises(CommandError, match="forbidden"):
            namespace.kubectl(*verb, "--filename=-", account, stdin=request)
    kept = namespace.get("secret", "akv-storage-gateway-team")["data"]
    cluster.upgrade("storage.enabled=true")
    wait_for(lambda: namespace.get("secret", name).get("data"), "the deleted Secret is filled again")
    assert namespace.get("secret", "akv-storage-gateway-team")["data"] == kept


def test_revoked_certificate_is_replaced(storage: Storage, team: Release) -> None:
    with undisturbed(team):
        storage.clustercli("pki", "revoke", "--name=namespace.team.1")
        team.wait_metric(ANSWERED, 0)
        wait_settled(storage, [team])
    active = {
        item["name"] for item in storage.clustercli("pki", "show")["certificates"] if not item["revoked"]
    }
    assert {name for name in active if ".team." in name} == {"namespace.team.2"}


def test_processes_restart_without_the_api_server(cluster: Release, storage: Storage, team: Release) -> None:
    pods = [(pod, "cluster") for pod in running_pods(cluster.namespace, SELECTOR.partition("=")[2])]
    pods += [(pod, "akv-control") for pod in team.pods()]
    server = cluster.namespace.kubectl("exec", "akv-storage-0", "--", "printenv", "KUBERNETES_SERVICE_HOST")

    def change_routes(verb: str) -> None:
        for pod, container in pods:
            target = f"--target={pod.first_process(container).pid}"
            run("nsenter", target, "--net", "ip", "route", verb, "unreachable", server.strip())

    change_routes("add")
    with undisturbed(team):
        host = pods[1][0]
        with host.expect_restart("cluster"):
            host.process("cluster").kill()
        gateway = team.pods()[0]
        earlier = team.namespace.kubectl("logs", gateway.name, "-c", "akv-control")
        gateway.process("akv-control").kill()
        wait_logged(team.namespace, gateway.name, "akv-control", "is unavailable", after=earlier)
        wait_settled(storage, [team])
    change_routes("delete")


def test_removed_host_stays_out_until_its_pod_is_replaced(
    cluster: Release, storage: Storage, team: Release
) -> None:
    with undisturbed(team):
        storage.clustercli("remove_node", "-n", "akv-storage-2", "--forget-cards")
        wait_logged(cluster.namespace, "akv-storage-2", "cluster", "this host was removed")
        (host,) = running_pods(cluster.namespace, "statefulset.kubernetes.io/pod-name=akv-storage-2")
        host.process("cluster").kill()
        wait_for(lambda: host.containers()["cluster"]["restartCount"], "the service has restarted")
        wait_logged(cluster.namespace, "akv-storage-2", "cluster", "this host was removed")
        assert sorted(storage.members()) == ["akv-storage-0", "akv-storage-1"]
        cluster.upgrade("storage.replicas=2")
        cluster.upgrade("storage.replicas=3")
        wait_settled(storage, [team])


def test_host_that_was_removed_while_down_returns_with_its_old_volume(
    cluster: Release, storage: Storage, team: Release
) -> None:
    with undisturbed(team):
        cluster.upgrade("storage.replicas=2")
        storage.clustercli("remove_node", "-n", "akv-storage-2")
        cluster.upgrade("storage.replicas=3")
        wait_settled(storage, [team])


def test_reinstall_without_the_secrets_and_the_first_volume(
    cluster: Release, storage: Storage, team: Release
) -> None:
    identity, values = storage.identity(), cluster.values()
    with undisturbed(team):
        uninstall(cluster)
        cluster.namespace.kubectl("delete", "secrets", SECRETS)
        cluster.namespace.kubectl("delete", "pvc", "state-akv-storage-0", "drive-0-akv-storage-0")
        cluster.install(values)
        wait_settled(storage, [team])
    assert storage.identity() == identity


def test_gateways_follow_a_new_cluster_after_all_state_is_lost(
    cluster: Release, storage: Storage, team: Release
) -> None:
    identity, values = storage.identity(), cluster.values()
    pod = team.pods()[0]
    prompt = pod.store_prompt()
    with undisturbed(team):
        uninstall(cluster)
        cluster.namespace.kubectl("delete", "pvc", *(f"state-akv-storage-{index}" for index in range(3)))
        cluster.install(values)
        wait_settled(storage, [team])
    assert set(storage.identity()).isdisjoint(identity)
    # The cards kept it, but the new cluster cannot know that it was not cleared.
    assert pod.call(f"/get/{prompt}") == 0
