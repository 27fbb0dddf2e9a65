"""Weights downloads from a real HTTP server."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.fleet.agent.tasks import step_environment
from controlplane.fleet.agent.weights import fetch as fetch_module
from controlplane.fleet.agent.weights.cache import WeightCache
from controlplane.fleet.agent.weights.fetch import FetchError, fetch, parse_source
from tests.support.http_proxy import set_proxy
from tests.support.weights_store import DATA, Store, digest, weights_store


@pytest.fixture
def store() -> Iterator[Store]:
    with weights_store() as server:
        yield server


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetch_module, "FIRST_RETRY", 0.01)


async def test_download_reports_progress(store: Store, tmp_path: Path) -> None:
    source = parse_source(store.url + digest(), tmp_path)
    progress: list[tuple[int, int]] = []
    await fetch(source, lambda done, total: progress.append((done, total)))
    assert source.path.read_bytes() == DATA
    assert progress[-1] == (len(DATA), len(DATA))
    assert [path.name for path in source.path.parent.iterdir()] == ["tiny.gguf"]


async def test_downloads_use_the_proxy(store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    proxy = f"http://127.0.0.1:{store.server_address[1]}"  # The store answers for any URL.
    set_proxy(monkeypatch, proxy)
    source = parse_source("http://127.0.0.1:9/tiny.gguf", tmp_path)
    await fetch(source, lambda done, total: None)
    assert source.path.read_bytes() == DATA
    assert {("https_proxy", proxy), ("HTTPS_PROXY", proxy)} <= step_environment().items()


async def test_interrupted_download_resumes(store: Store, tmp_path: Path) -> None:
    store.breaks = 2
    source = parse_source(store.url + digest(), tmp_path)
    await fetch(source, lambda done, total: None)
    assert source.path.read_bytes() == DATA
    assert store.ranges[0] is None
    assert store.ranges[-1] not in {None, "bytes=0-"}


async def test_download_without_digest_restarts(store: Store, tmp_path: Path) -> None:
    store.breaks = 1
    source = parse_source(store.url, tmp_path)
    await fetch(source, lambda done, total: None)
    assert source.path.read_bytes() == DATA
    assert store.ranges == [None, None]


async def test_complete_partial_file_is_renamed(store: Store, tmp_path: Path) -> None:
    source = parse_source(store.url + digest(), tmp_path)
    source.path.parent.mkdir()
    source.partial.write_bytes(DATA)
    await fetch(source, lambda done, total: None)
    assert source.path.read_bytes() == DATA


async def test_digest_mismatch_deletes_the_download(store: Store, tmp_path: Path) -> None:
    source = parse_source(store.url + digest(b"other"), tmp_path)
    with pytest.raises(FetchError, match="SHA-256"):
        await fetch(source, lambda done, total: None)
    assert list(source.path.parent.iterdir()) == []


async def test_http_error_is_not_retried(store: Store, tmp_path: Path) -> None:
    store.status = 404
    with pytest.raises(FetchError, match="HTTP status 404"):
        await fetch(parse_source(store.url, tmp_path), lambda done, total: None)
    assert len(store.ranges) == 1


async def test_connection_retries_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetch_module, "TRIES", 2)
    with pytest.raises(FetchError, match="2 times"):
        await fetch(parse_source("http://127.0.0.1:9/x.gguf", tmp_path), lambda done, total: None)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("s3://b/x", "write a path, or https"),
        ("file:///etc/passwd", "write a path, or https"),
        ("http://10.0.0.1/x.gguf", "use https"),
        ("https://host/", "must end in a valid file name"),
        ("https://host/..%2f..%2fetc", "must end in a valid file name"),
        ("https://host/.hidden", "must end in a valid file name"),
        ("https://host/x#sha256=12", "64 hexadecimal digits"),
    ],
)
def test_invalid_urls_are_rejected(text: str, reason: str, tmp_path: Path) -> None:
    with pytest.raises(FetchError, match=reason):
        parse_source(text, tmp_path)


async def test_cache_downloads_only_once(store: Store, tmp_path: Path) -> None:
    changes: list[int] = []
    cache = WeightCache([(tmp_path, False)], Path("/proc"), lambda: changes.append(1))
    path, source = cache.locate(store.url + digest())
    assert source is not None
    await cache.fetch(source, lambda done, total: None)
    await cache.fetch(source, lambda done, total: None)
    assert (len(store.ranges), len(changes)) == (1, 1)
    assert cache.locate(store.url + digest()) == (path, None)
    assert cache.locate(path) == (path, None)
