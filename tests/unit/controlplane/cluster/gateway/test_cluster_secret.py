"""A gateway's copy of the Secret with its credentials."""

from __future__ import annotations

import asyncio
import uuid
from http import HTTPStatus
from pathlib import Path
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from controlplane.cluster.gateway.cluster_secret import ClusterSecret
from controlplane.cluster.kubernetes.api import KubernetesError
from controlplane.gateway.config.checks import check_cluster
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.security import pki
from tests.support.kubernetes_api import FakeKubernetes
from tests.support.pki import TestAuthority


@pytest.fixture
def config(tmp_path: Path) -> GatewayConfig:
    keys = ("cluster_ca", "cluster_cert", "cluster_key", "dhchap_secret_file")
    files = {key: str(tmp_path / key) for key in keys}
    return GatewayConfig.load("test", {"cluster_hostname": "s", "cluster_secret": "akv/gateway", **files}, {})


async def publish_new_cluster(api: FakeKubernetes, directory: Path) -> str:
    cluster_uuid = str(uuid.uuid4())
    authority = TestAuthority(directory, pki.create_authority("akv", cluster_uuid, pki.utc_now()))
    folder = authority.issue(pki.Role.GATEWAY, "gateway").ca.parent
    data = {path.name: path.read_text() for path in folder.iterdir()} | {"dhchap.key": cluster_uuid}
    api.add_secret("gateway")
    assert await api.write_secret("gateway", data, await api.read_secret("gateway"))
    return cluster_uuid


async def test_follows_the_first_and_a_recreated_cluster(config: GatewayConfig, tmp_path: Path) -> None:
    api, changed = FakeKubernetes(), Mock()
    secret = ClusterSecret(config, api, changed)
    assert check_cluster(config) == []
    await secret.refresh()
    known = secret.cluster_uuid
    assert known is None
    for _ in range(2):
        waiting = asyncio.create_task(secret.wait_cluster_change(known))
        known = await publish_new_cluster(api, tmp_path)
        await secret.refresh()
        await waiting
        assert secret.cluster_uuid == (tmp_path / "dhchap_secret_file").read_text() == known
    await secret.refresh()
    assert changed.call_count == 2


async def test_a_restart_without_the_api_uses_the_files(config: GatewayConfig, tmp_path: Path) -> None:
    api = FakeKubernetes()
    cluster_uuid = await publish_new_cluster(api, tmp_path)
    await ClusterSecret(config, api, Mock()).refresh()
    api.error = KubernetesError("unavailable")
    restarted = ClusterSecret(config, api, Mock())
    await restarted.refresh()
    assert restarted.cluster_uuid == cluster_uuid


async def test_a_forbidden_namespace_logs_the_fix_once(config: GatewayConfig) -> None:
    api = FakeKubernetes()
    api.error = KubernetesError("forbidden", HTTPStatus.FORBIDDEN)
    secret = ClusterSecret(config, api, Mock())
    with capture_logs() as lines:
        await secret.refresh()
        await secret.refresh()
    assert ["storage.allowedNamespaces" in line["reason"] for line in lines] == [True]
    assert secret.cluster_uuid is None
