"""The runbooks for the drives of storage pods. The tests share one release, and run in order."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.k8s.commands import CommandError, Namespace, wait_for
from tests.support.k8s.node import Kubernetes
from tests.support.k8s.release import TEST_ENGINE, Release, install, keeps_blocks
from tests.support.k8s.runbook import Runbook
from tests.support.k8s.storage import Storage

POD = "akv-storage-0"


@pytest.fixture(scope="module")
def release(kubernetes: Kubernetes, log_dir: Path) -> Iterator[Release]:
    for node in kubernetes.nodes:
        node.add_volumes(*(kubernetes.new_volume() for _ in range(7)))
    storage = {
        "enabled": True,
        "drivesPerHost": 2,
        "drivesPerCard": 2,
        "card": {"extraArgs": ["--drive-wait=5"]},
    }
    with install(
        Release(Namespace("drives")), {"engine": TEST_ENGINE, "storage": storage}, log_dir
    ) as release:
        yield release


def wait_card(release: Release, drives: int, alarms: set[str]) -> None:
    """Wait until the first card has that many drives, and the cluster exactly these alarms."""
    storage = Storage(release.namespace)

    def settled() -> bool:
        with suppress(CommandError):
            standing = {alarm["name"] for alarm in storage.clustercli("cards")["status"]["alarms"]}
            return (len(storage.card_stats(0)["drives"]), standing) == (drives, alarms)
        return False

    wait_for(settled, f"a card of {drives} drives, and the alarms {alarms}")


def test_full_cards_keep_their_blocks_when_drives_are_added(release: Release) -> None:
    assert Storage(release.namespace).clustercli("cards")["card_limit"] == 64
    with keeps_blocks(release, release):
        with pytest.raises(CommandError, match="Add drives"):
            release.upgrade("storage.drivesPerHost=3")
        runbook = Runbook("Add drives", release.namespace, DRIVES=3)
        runbook.step()
        runbook.step()
        release.wait_cards(6)
    wait_card(release, 2, set())


def test_higher_drives_per_card_merges_the_cards_once_it_is_confirmed(release: Release) -> None:
    storage = Storage(release.namespace)
    before = storage.serials(0, 1, 2)
    with keeps_blocks(release, release):
        release.upgrade("storage.drivesPerCard=8", "--wait", "--timeout=30m")
        release.wait_cards(6)
    release.confirm_changes(3)
    release.namespace.kubectl("rollout", "status", "statefulset/akv-storage", "--timeout=30m")
    wait_card(release, 3, {"card-missing"})
    for serial in before - storage.serials(0, 1, 2):
        storage.clustercli("cards", "forget", serial)


def test_failed_drive_is_dropped_and_replaced(release: Release) -> None:
    fault = ("akv-softcard", "ctl", "--id=xdp0", "fault", "file-write", "error", "error=EIO", "drive=1")
    release.namespace.kubectl("exec", POD, "--", *fault)
    wait_card(release, 2, {"drive-unused"})
    release.test()
    Runbook("Replace a drive", release.namespace, POD=POD, DRIVE="drive-1").step()
    wait_card(release, 3, set())
    release.test()
