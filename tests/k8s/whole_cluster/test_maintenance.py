"""docs/cluster/kubernetes.md, while every engine is under verified load. Pod 0's node has no engine."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.k8s.commands import TIMEOUT, CommandError, wait_for
from tests.support.k8s.node import Kubernetes
from tests.support.k8s.release import Release, keeps_blocks, undisturbed
from tests.support.k8s.runbook import Runbook
from tests.support.k8s.storage import Storage, wait_settled
from tests.support.procs import wait_until


def test_upgrade_with_a_misspelled_setting_is_refused(sidecar: Release) -> None:
    with undisturbed(sidecar), pytest.raises(CommandError, match="thread_pool_sise"):
        sidecar.upgrade("gateway.config.thread_pool_sise=2")


def test_nothing_stops_a_second_pod_while_a_node_is_cut_off(
    releases: list[Release], storage: Storage
) -> None:
    cluster, sidecar, daemonset = releases
    node = storage.node(0)
    members, addresses = storage.members(), storage.addresses()
    with undisturbed(*releases), keeps_blocks(sidecar, daemonset):
        with node.cut_off():
            sidecar.wait_cards(2)
            sidecar.assert_pods_share_blocks()
            node.wait_condition("Ready=Unknown")
            wait_for(lambda: storage.ready_pods() == 2, "only the node's pod is not ready")
            with pytest.raises(CommandError, match="pre-upgrade"):
                cluster.upgrade("storage.image.tag=absent", "--timeout=15s")
            with pytest.raises(CommandError, match=r"upgrade refused.*akv-storage-0\."):
                cluster.upgrade("storage.card.extraArgs={--drive-wait=0}")
            with pytest.raises(CommandError, match="disruption budget"):
                storage.evict(2)
            assert storage.clustercli("get_cluster", pod=1)["etcd_quorum"]["members"] == 3
        wait_settled(storage, releases)
    assert (storage.members(), storage.addresses()) == (members, addresses)


def test_prompts_in_use_hit_while_their_node_is_drained(releases: list[Release], storage: Storage) -> None:
    cluster, sidecar, daemonset = releases
    runbook = Runbook("Drain a node", cluster.namespace, NODE=storage.node(0).name)
    pod = sidecar.pods()[0]
    with (
        undisturbed(*releases),
        keeps_blocks(sidecar, daemonset) as prompts,
        ThreadPoolExecutor(1) as executor,
    ):
        drain = executor.submit(runbook.step)

        def use_prompts() -> bool:
            for prompt in prompts:
                pod.call(f"/get/{prompt}")
            return drain.done()

        wait_for(use_prompts, "the node is drained")
        drain.result()
        daemonset.wait_cards(2)
        for prompt in prompts:
            daemonset.pods()[0].wait_hit(prompt)
        runbook.step()
        wait_settled(storage, releases)
    assert storage.draining() == set()


def test_rolling_upgrade_keeps_the_quorum_the_blocks_and_an_operators_drain(
    releases: list[Release], storage: Storage
) -> None:
    cluster, sidecar, daemonset = releases
    members, addresses = storage.members(), storage.addresses()
    [serial] = storage.serials(1)
    with undisturbed(*releases), keeps_blocks(daemonset, sidecar), ThreadPoolExecutor(1) as executor:
        storage.clustercli("cards", "drain", serial)
        upgrade = executor.submit(Runbook("Upgrade on Kubernetes", cluster.namespace, TAG="next").step)

        def finished() -> bool:
            # A pod is ready only while its member has a quorum.
            assert storage.ready_pods() >= 2
            return upgrade.done()

        wait_until(finished, "the upgrade has finished", 3 * TIMEOUT, every=1)
        upgrade.result()
        assert storage.draining() == {serial}
        storage.clustercli("cards", "drain", serial, "--undo")
        wait_settled(storage, releases)
    assert storage.addresses().isdisjoint(addresses)
    assert storage.members() == members


def test_node_is_gone_for_good(kubernetes: Kubernetes, releases: list[Release], storage: Storage) -> None:
    node = storage.node(0)
    identity, members = storage.identity(), storage.members()
    title = "Replace a node that is gone for good"
    with undisturbed(*releases):
        kubernetes.destroy(node)
        kubernetes.add_node(4)
        node.wait_condition("Ready=Unknown")
        output = Runbook(title, releases[0].namespace, POD="akv-storage-0", NODE=node.name).step()
        assert output.count("voter") == 3
        wait_settled(storage, releases)
    assert storage.identity() == identity
    assert {host for host, member in storage.members().items() if member != members[host]} == {
        "akv-storage-0"
    }
