"""Fixtures for the fleet integration tests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.etcd import EtcdCluster
from tests.support.fleet import FleetHost, leading
from tests.support.fleet_steps import plan_quickly


@pytest_asyncio.fixture
async def host(etcd: EtcdCluster) -> AsyncIterator[FleetHost]:
    """Run a fleet leader with mTLS."""
    async with leading(etcd) as leader:
        yield leader


@pytest.fixture
def quick_planning(monkeypatch: pytest.MonkeyPatch) -> None:
    plan_quickly(monkeypatch)
