"""The tenants of SGLang's requests and stores. The tests take the role of SGLang's tree."""

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from akv_client.sglang import tenants as module
from akv_client.sglang.tenants import RequestTenants
from akv_client.tenant_list import TenantList

from tests.support.procs import wait_until


@pytest.fixture
def tenants() -> RequestTenants:
    return RequestTenants(TenantList("acme,globex", "default", logging.getLogger("engine")))


def new_tree() -> SimpleNamespace:
    """Return a tree in which each node is named by its salt."""
    core = SimpleNamespace(prefetch_anchor_info=lambda node: (None, node))
    return SimpleNamespace(buffer_pipeline=None, ongoing_backup={}, tree_core=core)


def test_salt_that_sglang_derives_for_media_keeps_the_tenant(tenants: RequestTenants) -> None:
    derived = "sglang-mm-v1:0123"
    assert tenants.of_key(derived) is None
    assert tenants.of_key(derived, "acme:x") == "acme"
    assert tenants.of_request(SimpleNamespace(_user_cache_salt="acme:x", cache_salt=derived)) == "acme"
    tree = new_tree()
    tenants.observe_stores(tree)
    tree.ongoing_backup[1] = (derived, None)
    assert tenants.of_store(1) == "acme"


def tenant_of_store(tenants: RequestTenants, salt: str | None) -> str | None:
    tree = new_tree()
    tenants.observe_stores(tree)
    tree.ongoing_backup[1] = (salt, None)
    return tenants.of_store(1)


@pytest.mark.parametrize("derived", ["sglang-mm-v1:0123", "sglang-mm-page-v1:pages:acme:x"])
def test_store_with_a_forgotten_derived_salt_is_refused(
    tenants: RequestTenants, monkeypatch: pytest.MonkeyPatch, derived: str
) -> None:
    monkeypatch.setattr(module, "_MAX_REMEMBERED", 4)
    tenants.of_request(SimpleNamespace(_user_cache_salt="acme:x", cache_salt=derived))
    for handle in range(8):
        tenants.note_prefetch(handle, "globex")
    assert (tenant_of_store(tenants, derived), tenants.of_prefetch(7)) == ("acme", "globex")
    for salt in "abcd":
        tenants.of_request(SimpleNamespace(_user_cache_salt=salt, cache_salt=salt))
    with pytest.raises(KeyError):
        tenant_of_store(tenants, derived)
    assert (tenant_of_store(tenants, "acme:x"), tenant_of_store(tenants, None)) == ("acme", None)


@pytest.mark.parametrize("salt", ["acme:x", "sglang-mm-v1:0123"])
def test_request_from_before_the_listing_takes_no_store_out_of_the_tenant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, salt: str
) -> None:
    monkeypatch.setattr("akv_client.tenant_list._POLL_SECONDS", 0.01)
    (path := tmp_path / "tenants").write_text("globex")
    listed = TenantList(str(path), "default", logging.getLogger("engine"))
    older, newer = (SimpleNamespace(_user_cache_salt="acme:x", cache_salt=salt) for _ in range(2))
    with closing(RequestTenants(listed)) as tenants:
        assert tenants.of_request(older) is None
        path.write_text("acme")
        wait_until(lambda: listed.find("acme:x"), "the new list")
        assert (tenants.of_request(newer), tenants.of_request(older)) == ("acme", None)
        assert tenant_of_store(tenants, salt) == "acme"


def test_store_waits_until_the_scheduler_has_recorded_it(tenants: RequestTenants) -> None:
    tree = new_tree()
    for operation_id, (salt, tenant) in enumerate([("acme:x", "acme"), (None, None), ("globex:x", "globex")]):
        tree.ongoing_backup = {}  # As after a flush.
        tenants.observe_stores(tree)
        with ThreadPoolExecutor() as thread:
            result = thread.submit(tenants.of_store, operation_id)
            tree.ongoing_backup[operation_id] = (salt, None)
            assert result.result() == tenant


def test_only_finished_stores_are_forgotten(tenants: RequestTenants, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_RECORD_SECONDS", 0)
    tree = new_tree()
    tree.ongoing_backup[0] = ("acme:x", None)
    tenants.observe_stores(tree)
    for operation_id in range(1, 10):
        tree.ongoing_backup[operation_id] = ("globex:x", None)
        tree.ongoing_backup.pop(operation_id)
    assert tenants.of_store(0) == "acme"
    with pytest.raises(KeyError):
        tenants.of_store(1)
