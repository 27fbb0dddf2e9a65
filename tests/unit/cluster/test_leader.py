"""The leader's log summary when etcd fails during a cycle."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.cluster.leader import Leader
from controlplane.cluster.settings import load_settings
from controlplane.model.cards import ClusterSnapshot, HostRecord
from controlplane.store.errors import StoreUnavailable


class FakeHealthUpdater:
    """Returns a fixed summary, or fails."""

    def __init__(self, fails: bool) -> None:
        self.fails = fails

    async def run(self, *_: Any) -> str:
        if self.fails:
            raise StoreUnavailable("no health")
        return "1 cards: 1 sick, changed: L0P0 is sick"


def leader_of(tmp_path: Path, *, health_fails: bool = False, etcd_down: bool = False) -> Leader:
    """Return an elected leader whose membership calls fail."""
    records = ClusterSnapshot(7, None, (), (HostRecord("h1", True, False, {}),), (), (), (), ())

    async def snapshot(_membership: Any) -> ClusterSnapshot:
        if etcd_down:
            raise StoreUnavailable("no snapshot")
        return records

    class Client:
        def __getattr__(self, name: str) -> Any:
            raise StoreUnavailable("no members")

    environment = {"AWC_HOST": "h1", "AWC_SECURITY": "insecure-loopback"}
    parts: list[Any] = [
        SimpleNamespace(
            membership=SimpleNamespace(has_run=True, bootstrapping=False, epoch=0), address_changed=False
        ),
        SimpleNamespace(snapshot=snapshot, client=Client()),
        FakeHealthUpdater(health_fails),
        SimpleNamespace(record=lambda *_: None),
        None,
    ]
    leader = Leader(load_settings(tmp_path, environment), *parts)
    leader._leadership = SimpleNamespace(lease=SimpleNamespace(lost=False), term=1)  # type: ignore[assignment]
    leader._cycles_led = 9
    return leader


@pytest.mark.parametrize(
    ("faults", "summary"),
    [
        ({}, "leading: 1 cards: 1 sick, changed: L0P0 is sick; aborted: no members"),
        ({"health_fails": True}, "leading; aborted: no health"),
        ({"etcd_down": True}, "skipped: no snapshot"),
    ],
)
async def test_aborted_cycle_reports_the_completed_work(
    tmp_path: Path, faults: dict[str, bool], summary: str, capsys: pytest.CaptureFixture[str]
) -> None:
    await leader_of(tmp_path, **faults).cycle()
    assert summary in capsys.readouterr().out


async def test_follower_logs_an_outage_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The error text varies with the member that was tried."""
    leader = leader_of(tmp_path)
    leader._leadership = None
    details = iter(["h1 is down", "h2 is down", "h1 refuses", None, "h3 is down"])
    follower: Any = leader

    async def cycle() -> str:
        detail = next(details)
        if detail is None:
            return "following h2"
        raise StoreUnavailable(detail)

    follower._cycle = cycle
    for _ in range(5):
        await leader.cycle()
    logged = [line for line in capsys.readouterr().out.splitlines() if "summary=" in line]
    assert [any(word in line for line in logged) for word in ("h1 is", "following", "h3 is")] == [True] * 3
    assert len(logged) == 3, logged
