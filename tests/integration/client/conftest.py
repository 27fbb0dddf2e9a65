from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client import Client

from tests.support.blocks import MIB
from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_proxy import GatewayProxy


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    with Dataplane(tmp_path_factory.mktemp("dataplane"), max_value_size=8 * MIB) as process:
        process.apply([TestCard("M0"), TestCard("M1")])
        yield process


@pytest.fixture
def client(dataplane: Dataplane) -> Iterator[Client]:
    with dataplane.client(strict=False) as connected:
        yield connected


@pytest.fixture
def proxy(dataplane: Dataplane, short_path: Path) -> Iterator[GatewayProxy]:
    with GatewayProxy(short_path / "proxy.sock", dataplane.client_socket) as running:
        yield running
