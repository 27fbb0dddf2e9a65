"""The agent's systemd units and example settings."""

from __future__ import annotations

import pytest
import yaml

from controlplane.fleet.agent.settings import AgentConfig
from tests.support.paths import REPO_ROOT

DEPLOY = REPO_ROOT / "deploy"
UNITS = DEPLOY / "systemd"
# These directives restrict device access. ProtectClock does so through an implied DeviceAllow.
DEVICE_RESTRICTIONS = ("PrivateDevices", "DeviceAllow", "DevicePolicy", "ProtectClock")


@pytest.mark.parametrize("name", ["akv-agent.service", "akv-shards.service", "akv-serve.service"])
def test_engines_and_dataplanes_may_use_devices(name: str) -> None:
    lines = (UNITS / name).read_text().splitlines()
    assert [line for line in lines if line.startswith(DEVICE_RESTRICTIONS)] == []


def test_a_restart_of_the_agent_leaves_its_shards() -> None:
    lines = (UNITS / "akv-agent.service").read_text().splitlines()
    assert "KillMode=process" in lines
    assert not [line for line in lines if line.startswith(("BindsTo", "PartOf"))]


def test_example_settings_are_valid() -> None:
    config = AgentConfig.model_validate(yaml.safe_load((DEPLOY / "settings" / "agent.yaml").read_text()))
    assert config.cluster_credentials() is not None
    assert str(config.cluster_hosts()[0]) == "storage-1:5000"
