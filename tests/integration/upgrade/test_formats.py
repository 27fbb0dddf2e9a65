"""No format changes without its version, and the programs still understand the recorded ones."""

from dataclasses import replace
from pathlib import Path

import pytest
from akv_client import Status

from controlplane.server.drives.saved import DRIVES_FILE, load_drives
from dataplane.saved_generations import GenerationsFile
from tests.formats import card, clears, drives, recording, values, wire
from tests.formats.__main__ import FORMATS, record
from tests.formats.recording import Format, load
from tests.support.server_user import token_in


def name_of(file: Path) -> str:
    return file.stem


@pytest.mark.parametrize("kind", FORMATS, ids=lambda kind: kind.name)
def test_format_equals_the_recording_of_its_version(kind: Format, tmp_path: Path) -> None:
    assert kind.file.exists(), f"{kind.file.name} is missing: run `python -m tests.formats`"
    assert kind.record(tmp_path)["exact"] == load(kind.file)["exact"], kind.advice


def test_recording_is_never_overwritten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recording, "RECORDED", tmp_path)
    original = Format("example", "1", "its version", lambda _: {"exact": "original"})
    changed = replace(original, record=lambda _: {"exact": "changed"})
    assert record(original, tmp_path)
    assert not record(changed, tmp_path)
    assert record(replace(changed, version="2"), tmp_path)
    assert [load(file)["exact"] for file in original.files()] == ["original", "changed"]


@pytest.mark.parametrize("file", wire.FORMAT.files(), ids=name_of)
def test_gateway_serves_the_frames_of_every_version(file: Path, tmp_path: Path) -> None:
    recorded = load(file)["exact"]
    assert wire.macs() == recorded["macs"]
    with wire.gateway(tmp_path) as dataplane:
        for frames in recorded["sessions"].values():
            assert wire.replay(dataplane, frames) == frames


@pytest.mark.parametrize("namespace", values.NAMESPACES)
@pytest.mark.parametrize("file", values.FORMAT.files(), ids=name_of)
def test_gateway_reads_the_values_of_every_version(file: Path, namespace: str, tmp_path: Path) -> None:
    with values.client_and_card(tmp_path, namespace) as (client, queue):
        for key, value in load(file)["stored"][namespace].items():
            assert not queue.store(bytes.fromhex(key), bytes.fromhex(value)).status
        for key, block in values.BLOCKS.items():
            buffer = bytearray(len(block))
            [result] = client.get([key], [buffer])
            assert (result.status, bytes(buffer)) == (Status.OK, block), values.FORMAT.advice


@pytest.mark.parametrize("layout", card.LAYOUTS)
@pytest.mark.parametrize("file", card.FORMAT.files(), ids=name_of)
def test_card_keeps_the_values_of_every_version(file: Path, layout: str, tmp_path: Path) -> None:
    recorded = load(file)["cards"][layout]
    with card.start_card(card.unpack(recorded["files"], tmp_path)) as started:
        assert card.contents(started) == recorded["values"], card.FORMAT.advice


@pytest.mark.parametrize("layout", card.LAYOUTS)
def test_card_of_a_later_release_is_untouched_until_it_is_discarded(layout: str, tmp_path: Path) -> None:
    files = card.unpack(load(card.FORMAT.file)["cards"][layout]["files"], tmp_path)
    for file in files:
        card.set_version(file, int(card.FORMAT.version) + 1)
    before = [file.read_bytes() for file in files]
    with pytest.raises(AssertionError, match="a later release wrote the card") as refusal:
        card.start_card(files)
    assert [file.read_bytes() for file in files] == before

    token = token_in(str(refusal.value))
    with card.start_card(files, token) as started, started.host() as host:
        assert card.contents(started) == {}
        assert not host.queue().store(b"new", b"value").status
    with card.start_card(files, token) as restarted:
        assert list(card.contents(restarted)) == ["new"]


@pytest.mark.parametrize("file", clears.FORMAT.files(), ids=name_of)
def test_clears_of_every_version_hold(file: Path, tmp_path: Path) -> None:
    saved = GenerationsFile(tmp_path)
    saved.path.write_text(load(file)["exact"]["file"], encoding="utf-8")
    state, is_damaged = saved.read()
    later_fields = clears.SINCE_VERSION_2 if state.version > 1 else {}
    assert not is_damaged
    assert state == clears.SAMPLE.model_copy(update=later_fields | {"version": int(file.stem.split("-")[1])})


def test_clears_of_a_later_release_hide_all_blocks_and_are_not_overwritten(tmp_path: Path) -> None:
    saved = GenerationsFile(tmp_path)
    content = clears.with_checksum({"version": int(clears.FORMAT.version) + 1, "clears": {}})
    saved.path.write_text(content)
    state, _ = saved.read()
    assert state.safe_generation("") != ""
    with pytest.raises(OSError, match="a later release"):
        saved.write(state)
    assert saved.path.read_text() == content


@pytest.mark.parametrize("file", drives.FORMAT.files(), ids=name_of)
def test_drives_of_every_version_are_remembered(file: Path, tmp_path: Path) -> None:
    (tmp_path / DRIVES_FILE).write_text(load(file)["exact"]["file"], encoding="utf-8")
    saved = load_drives(tmp_path, strict=True)
    assert (saved.drives_per_card, saved.cards) == (drives.WIDTH, drives.CARDS)
