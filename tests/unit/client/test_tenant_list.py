"""The connector option `tenants`, and the file that it can name."""

import logging
import os
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from akv_client import tenant_list
from akv_client.attach.engines import parse_option_words
from akv_client.connector_options import ConnectorOptions, parse_options
from akv_client.tenant_list import TenantList, read_file
from akv_client.tenant_names import MAX_TENANTS

from tests.support.procs import wait_until

LOGGER = logging.getLogger("engine")
SECRET = "s3cret"


def open_list(value: object) -> TenantList:
    return TenantList(ConnectorOptions.parse({"tenants": value}).tenants, "default", LOGGER)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "tenants"


@pytest.fixture
def followed(path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TenantList]:
    """A list that follows `path`, which starts with acme."""
    monkeypatch.setattr(tenant_list, "_POLL_SECONDS", 0.005)
    path.write_text("acme\n")
    with closing(open_list(str(path))) as tenants:
        yield tenants


@pytest.mark.parametrize(
    "value",
    ["acme,1001", " acme , 1001,", "acme,acme,1001", ["acme", "1001"], ["acme", 1001], '["acme", 1001]'],
)
def test_option_takes_names_in_every_form(value: object) -> None:
    assert parse_options({"tenants": value})[1].tenants == "1001,acme"
    if isinstance(value, str):
        assert ConnectorOptions.parse(parse_option_words([f"tenants={value}"])).tenants == "1001,acme"


@pytest.mark.parametrize("value", ["", [], "[]"])
def test_empty_option_lists_no_tenant(value: object) -> None:
    assert ConnectorOptions.parse({"tenants": value}) == ConnectorOptions()


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (f"globex,acme:{SECRET}", "entry 2 has a colon"),
        (f"acme:{SECRET}/base64+", "has a colon"),
        ([f"acme {SECRET}"], "entry 1: a tenant's name"),
        (True, "a tenant's name"),
        ({"acme": SECRET}, "a tenant's name"),
        ("[acme, globex]", "not a JSON list"),
        ("tenants.txt", r"write \./tenants\.txt"),
        ([f"t{number}" for number in range(MAX_TENANTS + 1)], "1,025 tenants.*at most 1,024"),
    ],
)
def test_invalid_option_names_the_cause_but_no_secret(value: object, cause: str) -> None:
    with pytest.raises(ValueError, match=cause) as error:
        open_list(value)
    assert SECRET not in str(error.value)


def test_name_must_fit_beside_the_namespace() -> None:
    with pytest.raises(ValueError, match="shorten"):
        ConnectorOptions.parse({"tenants": "a" * 64, "namespace": "n" * 64})


def test_salt_must_start_with_a_listed_name_and_a_colon() -> None:
    tenants = open_list(["acme", *(f"t{number}" for number in range(MAX_TENANTS - 1))])
    assert {tenants.find(salt) for salt in ("acme:x", "acme:", "acme:t1:x")} == {"acme"}
    others = (None, "", "acme", "Acme:x", "acme2:x", " acme:x", ":acme:", "x:acme:", ["acme:x"])
    assert {tenants.find(salt) for salt in others} == {None}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_file_is_read_as_editors_save_it(path: Path, encoding: str, newline: str) -> None:
    path.write_text("acme  # Müller: since May\n\n# initech\n\tglobex, hooli", encoding, newline=newline)
    assert read_file(str(path), "default") == {"acme", "globex", "hooli"}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (f"acme\n\nglobex:{SECRET}\n".encode(), "line 3 has a colon"),
        (b"acme\n- globex\n", "line 2: a tenant's name"),
        (b'["acme"\n "globex"]', "Expecting ',' delimiter: line 2 column 2"),
        (b"#" * (2 << 20), "more than 1 MiB"),
        (None, "No such file"),
    ],
    ids=["salt", "yaml", "json", "size", "missing"],
)
def test_engine_does_not_start_with_a_bad_file(path: Path, content: bytes | None, cause: str) -> None:
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ValueError, match=cause) as error:
        open_list(str(path))
    assert SECRET not in str(error.value)


def test_pipe_is_refused(path: Path) -> None:
    os.mkfifo(path)
    with pytest.raises(ValueError, match="not a regular file"):
        open_list(str(path))


def test_list_follows_the_symlinks_of_a_config_map(followed: TenantList, path: Path) -> None:
    def link(name: str, target: str) -> None:
        (path.parent / "new").symlink_to(target)
        (path.parent / "new").replace(path.parent / name)

    for name in ("globex", "hooli"):
        (path.parent / name).mkdir()
        (path.parent / name / path.name).write_text(name)
    link("..data", "globex")
    link(path.name, f"..data/{path.name}")
    wait_until(lambda: followed.find("globex:x"), "the first version")
    link("..data", "hooli")
    wait_until(lambda: followed.find("hooli:x"), "the second version")
    assert followed.find("globex:x") is None


def test_bad_file_keeps_the_last_list_and_is_logged_once(
    followed: TenantList, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def replace(text: str) -> None:
        path.with_name("new").write_text(text)
        path.with_name("new").replace(path)

    def warnings() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]

    path.unlink()
    wait_until(warnings, "the warning about the missing file")
    replace(f"globex:{SECRET}")
    wait_until(lambda: "colon" in warnings()[-1], "the warning about the invalid file")
    assert followed.find("acme:x") == "acme"
    replace("globex")
    wait_until(lambda: followed.find("globex:x"), "the repaired file")
    assert len(warnings()) == 2
    assert SECRET not in caplog.text


def test_half_written_file_and_hung_read_keep_the_list(
    followed: TenantList, monkeypatch: pytest.MonkeyPatch
) -> None:
    versions = ["ac", ""]
    is_hung = threading.Event()
    recovered = threading.Event()

    def read_text(_path: str) -> str:
        if versions:
            return versions.pop()
        is_hung.set()
        recovered.wait()
        return "acme"

    monkeypatch.setattr(tenant_list, "_read_text", read_text)
    wait_until(is_hung.is_set, "the hung read")
    try:
        assert followed.find("acme:x") == "acme"
        followed.close()
    finally:
        recovered.set()
