"""The storage pods of a release."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import psutil

from tests.support.k8s.commands import CommandError, Namespace, wait_for
from tests.support.k8s.node import Node
from tests.support.k8s.release import Pod, Release

SELECTOR = "--selector=app.kubernetes.io/component=storage"


class Storage:
    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace

    def clustercli(self, *arguments: str, pod: int = 0) -> Any:
        command = ("clustercli", "--output=json", *arguments)
        return json.loads(self._namespace.kubectl("exec", f"akv-storage-{pod}", "--", *command))

    def identity(self, pod: int = 0) -> tuple[str, str]:
        """Return the cluster's UUID and the CA's certificate, as one pod knows them."""
        ca = self._namespace.kubectl(
            "exec", f"akv-storage-{pod}", "--", "cat", "/var/lib/akv/state/pki/ca.pem"
        )
        return self.clustercli("get_members", pod=pod)["cluster_uuid"], ca

    def members(self) -> dict[str, str]:
        """Return etcd's member id of each host."""
        return {member["host"]: member["member_id"] for member in self.clustercli("get_members")["members"]}

    def addresses(self) -> set[str]:
        return {pod["status"]["podIP"] for pod in self._namespace.get("pods", SELECTOR)["items"]}

    def node(self, pod: int) -> Node:
        return Node(self._namespace.get("pod", f"akv-storage-{pod}")["spec"]["nodeName"])

    def cards(self, pod: int) -> Any:
        command = ("akv-softcard", "list", "--json")
        return json.loads(self._namespace.kubectl("exec", f"akv-storage-{pod}", "--", *command))["cards"]

    def serials(self, *pods: int) -> set[str]:
        return {card["serial"] for pod in pods for card in self.cards(pod)}

    def card_process(self, pod: int) -> psutil.Process:
        return Pod(self._namespace, self._namespace.get("pod", f"akv-storage-{pod}")).child("cards", "serve")

    def card_stats(self, pod: int) -> Any:
        command = ("akv-softcard", "ctl", "--id=xdp0", "stats")
        return json.loads(self._namespace.kubectl("exec", f"akv-storage-{pod}", "--", *command))

    def draining(self) -> set[str]:
        return {card["xdp_serial"] for card in self.clustercli("cards")["cards"] if card["draining"]}

    def evict(self, pod: int) -> None:
        """Evict one pod as `kubectl drain` does. Raises CommandError if that is refused."""
        name = f"akv-storage-{pod}"
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/{self._namespace.name}/pods/{name}/eviction"
        self._namespace.kubectl("create", "--raw", path, "--filename=-", stdin=json.dumps(eviction))

    def ready_pods(self) -> int:
        return sum(
            condition["type"] == "Ready" and condition["status"] == "True"
            for pod in self._namespace.get("pods", SELECTOR)["items"]
            if "deletionTimestamp" not in pod["metadata"]
            for condition in pod["status"].get("conditions", [])
        )

    def wait_healthy(self, hosts: int) -> None:
        """Wait until this many pods are ready with healthy cards, and an odd number of them vote."""

        def healthy() -> bool:
            with suppress(CommandError):
                cluster = self.clustercli("get_cluster")
                enabled = [host for host in cluster["hosts"] if host["enabled"]]
                return (
                    [[card["health_xdp"] for card in host["cards"]] for host in enabled] == [[0]] * hosts
                    and cluster["etcd_quorum"]["tolerated_failures"] == (hosts - 1) // 2
                    and not cluster["status"]["stale"]
                )
            return False

        wait_for(lambda: self.ready_pods() == hosts and healthy(), f"{hosts} storage hosts are healthy")


def uninstall(cluster: Release) -> None:
    """Uninstall a release, and wait until its storage pods are gone."""
    # With --cascade=foreground, Helm 4.2 sometimes fails at once because the StatefulSet still exists.
    cluster.helm("uninstall", "akv")
    wait_for(lambda: not cluster.namespace.get("pods", SELECTOR)["items"], "the storage pods are gone")


def wait_settled(storage: Storage, releases: list[Release], hosts: int = 3) -> None:
    """Wait until the hosts are healthy, and every gateway uses all their cards."""
    storage.wait_healthy(hosts)
    for release in releases:
        release.wait_metric("xkv_gateway_cluster_answered", 1)
        release.wait_cards(hosts)
