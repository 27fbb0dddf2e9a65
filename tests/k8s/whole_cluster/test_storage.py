"""The storage pods change and fail while every engine is under verified load."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.support.k8s.commands import wait_for
from tests.support.k8s.release import Release, undisturbed
from tests.support.k8s.storage import SELECTOR, Storage

# Enough to put some on each card.
PROMPTS = 24


@pytest.fixture
def releases(cluster: Release, sidecar: Release, daemonset: Release) -> list[Release]:
    return [cluster, sidecar, daemonset]


@contextmanager
def keeps_blocks(writer: Release, reader: Release) -> Iterator[None]:
    pod = writer.pods()[0]
    prompts = [pod.store_prompt() for _ in range(PROMPTS)]
    yield
    pod = reader.pods()[0]
    for prompt in prompts:
        pod.wait_hit(prompt)


def wait_settled(storage: Storage, releases: list[Release], hosts: int = 3) -> None:
    storage.wait_healthy(hosts)
    for release in releases:
        release.wait_cards(hosts)
        release.wait_metric("xkv_gateway_cluster_answered", 1)


def test_scale_up_and_down(releases: list[Release], storage: Storage) -> None:
    cluster, sidecar, daemonset = releases
    with undisturbed(*releases), keeps_blocks(sidecar, daemonset):
        cluster.upgrade("storage.replicas=5")
        wait_settled(storage, releases, 5)
        for index in (4, 3):
            storage.clustercli("cards", "drain", f"S{index}C0")
            storage.clustercli("remove_node", "-n", f"akv-storage-{index}", "--forget-cards")
            cluster.upgrade(f"storage.replicas={index}")
        wait_settled(storage, releases)
    assert sorted(storage.members()) == [f"akv-storage-{index}" for index in range(3)]
    assert sorted(card["xdp_serial"] for card in storage.clustercli("cards")["cards"]) == [
        "S0C0",
        "S1C0",
        "S2C0",
    ]


@pytest.mark.parametrize("pods", ["akv-storage-1", SELECTOR], ids=["one", "all"])
def test_pods_are_deleted(releases: list[Release], storage: Storage, pods: str) -> None:
    cluster, sidecar, daemonset = releases
    members, addresses = storage.members(), storage.addresses()
    with undisturbed(*releases), keeps_blocks(sidecar, daemonset):
        cluster.namespace.kubectl("delete", "--wait=false", "pods", pods)
        wait_settled(storage, releases)
    assert storage.addresses() != addresses
    assert storage.members() == members


@pytest.mark.parametrize("index", [2, 0])
def test_pod_loses_its_volumes(releases: list[Release], storage: Storage, index: int) -> None:
    namespace, pod = releases[0].namespace, f"akv-storage-{index}"
    identity, members = storage.identity(), storage.members()
    with undisturbed(*releases):
        # kubectl would wait for ever, because the StatefulSet creates objects of the same names.
        namespace.kubectl("delete", "--wait=false", f"pvc/state-{pod}", f"pvc/card-0-{pod}", f"pod/{pod}")
        wait_settled(storage, releases)
    assert storage.identity(index) == identity
    assert {host for host, member in storage.members().items() if member != members[host]} == {pod}


def test_rolling_upgrade_keeps_the_quorum_and_the_blocks(releases: list[Release], storage: Storage) -> None:
    cluster, sidecar, daemonset = releases
    members, addresses = storage.members(), storage.addresses()
    with undisturbed(*releases), keeps_blocks(daemonset, sidecar), ThreadPoolExecutor(1) as executor:
        upgrade = executor.submit(cluster.upgrade, "storage.image.tag=next")

        def finished() -> bool:
            # A pod is ready only while its member has a quorum.
            assert storage.ready_pods() >= 2
            return upgrade.done()

        wait_for(finished, "the upgrade has finished")
        upgrade.result()
        wait_settled(storage, releases)
    assert storage.addresses().isdisjoint(addresses)
    assert storage.members() == members


def test_reinstall_on_the_kept_volumes(releases: list[Release], storage: Storage) -> None:
    """This comes last, because the new release has only the storage."""
    cluster, sidecar, daemonset = releases
    identity, members = storage.identity(), storage.members()
    with undisturbed(sidecar, daemonset), keeps_blocks(sidecar, daemonset):
        values = cluster.values() | {"engine": {"enabled": False}}
        cluster.helm("uninstall", "akv")
        for release in (sidecar, daemonset):
            release.wait_cards(0)
        cluster.install(values)
        wait_settled(storage, [sidecar, daemonset])
    assert (storage.identity(), storage.members()) == (identity, members)
