"""The storage pods change and fail while every engine is under verified load."""

from __future__ import annotations

import pytest

from tests.support.k8s.release import Release, keeps_blocks, undisturbed
from tests.support.k8s.storage import SELECTOR, Storage, wait_settled


def test_scale_up_and_down(releases: list[Release], storage: Storage) -> None:
    cluster, sidecar, daemonset = releases
    with undisturbed(*releases), keeps_blocks(sidecar, daemonset):
        cluster.upgrade("storage.replicas=5")
        wait_settled(storage, releases, 5)
        for index in (4, 3):
            storage.clustercli("cards", "drain", *storage.serials(index))
            storage.clustercli("remove_node", "-n", f"akv-storage-{index}", "--forget-cards")
            cluster.upgrade(f"storage.replicas={index}")
        wait_settled(storage, releases)
    assert sorted(storage.members()) == [f"akv-storage-{index}" for index in range(3)]
    assert {card["xdp_serial"] for card in storage.clustercli("cards")["cards"]} == storage.serials(0, 1, 2)


@pytest.mark.parametrize("pods", ["akv-storage-1", SELECTOR], ids=["one", "all"])
def test_pods_are_deleted(releases: list[Release], storage: Storage, pods: str) -> None:
    cluster, sidecar, daemonset = releases
    members, addresses = storage.members(), storage.addresses()
    with undisturbed(*releases), keeps_blocks(sidecar, daemonset):
        cluster.namespace.kubectl("delete", "--wait=false", "pods", pods)
        wait_settled(storage, releases)
    assert storage.addresses() != addresses
    assert storage.members() == members


def test_pod_loses_its_volumes(releases: list[Release], storage: Storage) -> None:
    namespace, pod = releases[0].namespace, "akv-storage-2"
    identity, members = storage.identity(), storage.members()
    serials = storage.serials(2)
    with undisturbed(*releases):
        # kubectl would wait for ever, because the StatefulSet creates objects of the same names.
        namespace.kubectl("delete", "--wait=false", f"pvc/state-{pod}", f"pvc/drive-0-{pod}", f"pod/{pod}")
        wait_settled(storage, releases)
    assert storage.identity(2) == identity
    assert storage.serials(2) == serials
    assert {host for host, member in storage.members().items() if member != members[host]} == {pod}


def test_reinstall_on_the_kept_volumes(releases: list[Release], storage: Storage) -> None:
    """This comes last, because the new release has only the storage."""
    cluster, sidecar, daemonset = releases
    identity, members = storage.identity(), storage.members()
    with undisturbed(sidecar, daemonset), keeps_blocks(sidecar, daemonset):
        values = cluster.values() | {"engine": {"enabled": False}, "volumes": []}
        cluster.helm("uninstall", "akv")
        for release in (sidecar, daemonset):
            release.wait_cards(0)
        cluster.install(values)
        wait_settled(storage, [sidecar, daemonset])
    assert (storage.identity(), storage.members()) == (identity, members)
