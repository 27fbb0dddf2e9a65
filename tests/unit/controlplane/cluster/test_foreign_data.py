"""The cluster service changes nothing that another program has put where its settings point."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from controlplane.base.files import MARKER, ForeignDataError
from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.data_dir import claim_data_dir
from controlplane.cluster.etcd.runner import EtcdConfig, archive_data, delete_data, prepare_directories
from controlplane.cluster.monitoring.scrape_config import write_changed
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import load_settings


def put_foreign(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("theirs")
    return path


def snapshot(directory: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_mode, path.stat().st_size) for path in (directory, *directory.rglob("*"))}


def prepare(data_dir: Path) -> None:
    prepare_directories(EtcdConfig("host", "", "", data_dir, data_dir.with_name("log"), "", "new", ""))


@pytest.mark.parametrize("change", [archive_data, delete_data, prepare])
def test_unmarked_etcd_data_is_refused(tmp_path: Path, change: Callable[[Path], None]) -> None:
    put_foreign(tmp_path / "etcd/member/snap/db")
    before = snapshot(tmp_path)
    with pytest.raises(ForeignDataError) as raised:
        change(tmp_path / "etcd")
    assert raised.value.setting == "AWC_DATA_DIR"
    assert snapshot(tmp_path) == before


@pytest.mark.parametrize("change", [archive_data, delete_data])
def test_running_etcd_is_refused_despite_a_marker(tmp_path: Path, change: Callable[[Path], None]) -> None:
    claim_data_dir(tmp_path)
    database = put_foreign(tmp_path / "member/snap/db")
    with database.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(ForeignDataError):
            change(tmp_path)
    change(tmp_path)
    assert not database.exists()


def test_new_volume_and_emptied_directory_are_taken(tmp_path: Path) -> None:
    data_dir = tmp_path / "etcd"
    (data_dir / "lost+found").mkdir(parents=True)
    prepare(data_dir)
    (tmp_path / "log/etcd.log").touch()
    shutil.rmtree(data_dir)
    prepare(data_dir)
    assert (data_dir / MARKER).exists()


def test_own_log_survives_the_cleanup_of_its_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = put_foreign(tmp_path / "log/etcd.log")
    if os.geteuid() == 0:
        os.chown(log, 1000, 1000)
        monkeypatch.setattr(os, "geteuid", lambda: 1000)
    prepare(tmp_path / "etcd")
    assert (tmp_path / "etcd" / MARKER).exists()


def test_log_directory_is_shared_but_not_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = put_foreign(tmp_path / "log/etcd.log")
    monkeypatch.setattr(os, "geteuid", lambda: log.parent.stat().st_uid + 1)
    with pytest.raises(ForeignDataError) as raised:
        prepare(tmp_path / "etcd")
    assert (raised.value.setting, raised.value.path) == ("AWC_LOG_DIR", log)
    log.rename(log.with_name("card.log"))
    prepare(tmp_path / "etcd")


def test_configuration_of_another_prometheus_is_kept(tmp_path: Path) -> None:
    put_foreign(tmp_path / "prometheus.yml")
    before = snapshot(tmp_path)
    with pytest.raises(ForeignDataError) as raised:
        write_changed(tmp_path, {"targets/cards.json": "[]", "prometheus.yml": "ours"})
    assert raised.value.setting == "AWC_MONITORING_DIR"
    assert snapshot(tmp_path) == before


@pytest.mark.parametrize(("directory", "refused"), [("pki", True), ("exporter", False)])
def test_foreign_keys_are_kept(tmp_path: Path, directory: str, refused: bool) -> None:
    key = put_foreign(tmp_path / "state" / directory / "key.pem")
    credentials = HostCredentials(load_settings(tmp_path, {"AWC_HOST": "storage-1"}))
    cluster = ("kv-cache", "5c1f8f0e-3c55-4c1e-9d0a-2f6f5a7b8c9d")
    if refused:
        with pytest.raises(RequestError, match="AWC_PKI_DIR"):
            credentials.create_authority(*cluster)
    else:
        credentials.create_authority(*cluster)
    assert list(key.parent.iterdir()) == [key]
    assert key.read_text() == "theirs"
