"""The gateway settings that `akv serve` takes from its options and from --config."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from controlplane.cluster.settings import read_card_settings
from controlplane.server.settings import SettingsSource
from tests.support.akv_command import run_akv


def test_an_option_overrides_the_file_and_the_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "gateway.yaml"
    config.write_text("metrics: 127.0.0.1:1\nthread_pool_size: 3\n")
    monkeypatch.setenv("AKV_CONFIG_METRICS", "127.0.0.1:2")
    settings = SettingsSource(config, {"metrics": "0.0.0.0:3", "thread_pool_size": None}).load()
    assert settings == {"metrics": "0.0.0.0:3", "thread_pool_size": 3}
    assert "AKV_CONFIG_METRICS" not in os.environ


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("log_level: info", ["--metrics", "9557"], "write ADDRESS:PORT"),
        ("log_level: info", ["--memory-tier", "half"], "expected auto, off or a size"),
        ("log_level: info", ["--memory-tier", "64"], "at least 1 MiB"),
        ("memory_tier_size: 2G", [], "bytes without a unit, 2147483648"),
        ("memory_tier_size: on", [], "write auto, off"),
        ("start_clean: 1", [], "shared_storage"),
        ("log_levl: info", [], "log_level"),
        ("state_dir: /elsewhere", [], "pass --dir"),
        ("cluster_hostname: storage-1", ["/dev/nvme1n1"], "would not use the drives"),
        ("[", [], "gateway.yaml"),
    ],
)
def test_a_wrong_setting_is_refused_before_anything_is_created(
    text: str, options: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tmp_path / "gateway.yaml"
    config.write_text(text)
    assert run_akv("serve", "--dir", tmp_path / "server", "--config", config, *options) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "server").exists()


@pytest.mark.parametrize(
    "text", ["AWC_ADDRESS=192.0.2.7", "AWC_ADDRESS=storage-1\nAWC_LISTEN_ADDRESS=192.0.2.7"]
)
def test_cards_take_the_cluster_services_address_despite_its_other_mistakes(
    text: str, tmp_path: Path
) -> None:
    (tmp_path / "awide-cluster.env").write_text(f"{text}\nAWC_DHCHAP_SECRET_FILE=/secret\nAWC_TYPO=1\n")
    assert read_card_settings(tmp_path) == ("192.0.2.7", Path("/secret"))


def test_variables_override_the_cluster_services_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "awide-cluster.env").write_text("AWC_ADDRESS=192.0.2.7\nAWC_DHCHAP_SECRET_FILE=/secret\n")
    monkeypatch.setenv("AWC_LISTEN_ADDRESS", "2001:db8::1")
    monkeypatch.setenv("AWC_DHCHAP_SECRET_FILE", "")
    assert read_card_settings(tmp_path) == ("2001:db8::1", Path("/secret"))
