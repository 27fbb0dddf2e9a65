"""A storage pod's steps, against an in-memory Kubernetes API and without etcd."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from controlplane.base.config.errors import ConfigError
from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.member_file import MembershipFile
from controlplane.cluster.kubernetes.api import KubernetesError
from controlplane.cluster.kubernetes.pod import StoragePod
from controlplane.cluster.membership.bootstrap import ClusterJoiner
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings, load_settings
from tests.support.kubernetes_api import FakeKubernetes

SECRET = "s-cluster"


@pytest.fixture
def api() -> FakeKubernetes:
    api = FakeKubernetes()
    api.objects["statefulsets/s/scale"] = {"spec": {"replicas": 1}}
    api.add_secret(SECRET)
    return api


def settings_in(volume: Path, **changes: str) -> ClusterSettings:
    volume.mkdir(exist_ok=True)
    environment = {
        "AWC_STATEFULSET": "s",
        "AWC_HOST": "s-0",
        "AWC_ADDRESS": "s-0.s.invalid",
        "AWC_LISTEN_ADDRESS": "127.0.0.1",
        "AWC_DHCHAP_SECRET_FILE": str(volume / "dhchap/key"),
    }
    return load_settings(volume, environment | changes)


async def settle(api: FakeKubernetes, volume: Path) -> tuple[str, bytes, str]:
    """Start the pod on `volume`. Return its cluster's UUID, its CA and the cards' key."""
    settings = settings_in(volume)
    local, credentials = LocalMember("s-0", MembershipFile(settings.state_dir)), HostCredentials(settings)
    joiner = ClusterJoiner(settings, local, credentials, Mock(), Mock())
    pod = StoragePod(settings, api, local, credentials, joiner, Mock(), lambda: False, lambda: False)
    for _ in range(4):
        assert await pod.step() is None
    assert local.membership is not None
    return local.membership.cluster_uuid, credentials.load().ca_pem, (volume / "dhchap/key").read_text()


async def test_a_deleted_secret_is_restored_from_the_volume(api: FakeKubernetes, tmp_path: Path) -> None:
    first = await settle(api, tmp_path)
    deleted = api.objects.pop(f"secrets/{SECRET}")
    with pytest.raises(KubernetesError, match="helm upgrade"):
        await settle(api, tmp_path)
    api.add_secret(SECRET)
    assert await settle(api, tmp_path) == first
    assert api.objects[f"secrets/{SECRET}"]["data"] == deleted["data"]


async def test_a_new_cluster_keeps_only_the_key_of_the_cards(api: FakeKubernetes, tmp_path: Path) -> None:
    lost, new = await settle(api, tmp_path / "lost"), await settle(api, tmp_path / "new")
    assert [before == after for before, after in zip(lost, new, strict=True)] == [False, False, True]


async def test_a_missing_key_in_a_read_only_directory_is_reported(
    api: FakeKubernetes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "access", lambda *_: False)  # root may write anywhere
    with pytest.raises(RequestError, match="existingSecret"):
        await settle(api, tmp_path)


async def test_a_foreign_secret_permits_no_cluster(api: FakeKubernetes, tmp_path: Path) -> None:
    await api.write_secret(SECRET, {"password": "x"}, await api.read_secret(SECRET))
    with pytest.raises(RequestError):
        await settle(api, tmp_path)


@pytest.mark.parametrize(
    ("key", "value"), [("AWC_HOST", "other-0"), ("AWC_ADDRESS", "127.0.0.1"), ("AWC_DHCHAP_SECRET_FILE", "")]
)
def test_settings_must_describe_a_pod(tmp_path: Path, key: str, value: str) -> None:
    with pytest.raises(ConfigError, match=key):
        settings_in(tmp_path, **{key: value})
