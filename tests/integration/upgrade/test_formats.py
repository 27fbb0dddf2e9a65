"""No format changes without its version, and the programs still understand the recorded ones."""

import struct
from dataclasses import replace
from pathlib import Path

import pytest
from akv_client import Status

from tests.formats import card, recording, values, wire
from tests.formats.__main__ import FORMATS, record
from tests.formats.recording import Format, load
from tests.support.procs import START
from tools.vectors.envelope import crc32c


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
def test_gateway_reads_recorded_values_or_misses_those_of_another_version(
    file: Path, namespace: str, tmp_path: Path
) -> None:
    with values.client_and_card(tmp_path, namespace) as (client, queue):
        for key, value in load(file)["stored"][namespace].items():
            assert not queue.store(bytes.fromhex(key), bytes.fromhex(value)).status
        for key, block in values.BLOCKS.items():
            buffer = bytearray(len(block))
            [result] = client.get([key], [buffer])
            if file == values.FORMAT.file:
                assert (result.status, bytes(buffer)) == (Status.OK, block), values.FORMAT.advice
            else:
                assert result.status is Status.MISS


@pytest.mark.parametrize("layout", card.LAYOUTS)
@pytest.mark.parametrize("file", card.FORMAT.files(), ids=name_of)
def test_card_keeps_recorded_values_or_starts_empty_on_another_version(
    file: Path, layout: str, tmp_path: Path
) -> None:
    recorded = load(file)["cards"][layout]
    with card.start_card(card.unpack(recorded["files"], tmp_path)) as started:
        expected = recorded["values"] if file == card.FORMAT.file else {}
        assert card.contents(started) == expected, card.FORMAT.advice


@pytest.mark.parametrize("layout", card.LAYOUTS)
@pytest.mark.parametrize("step", [-1, 1], ids=["upgrade", "rollback"])
def test_card_starts_empty_once_on_an_older_or_newer_format(step: int, layout: str, tmp_path: Path) -> None:
    own = int(card.FORMAT.version)
    files = card.unpack(load(card.FORMAT.file)["cards"][layout]["files"], tmp_path)
    for file in files:
        with file.open("r+b") as drive:
            label = bytearray(drive.read(256))
            struct.pack_into("<I", label, 8, own + step)
            struct.pack_into("<I", label, 68, 0)
            struct.pack_into("<I", label, 68, crc32c(bytes(label)))
            drive.seek(0)
            drive.write(label)
    with card.start_card(files) as started, started.host() as host:
        reason = started.wait_event("store_reformatted", after=START)["reason"]
        assert reason == f"the format version changed from {own + step} to {own}"
        assert card.contents(started) == {}
        assert not host.queue().store(b"new", b"value").status
    with card.start_card(files) as restarted:
        assert list(card.contents(restarted)) == ["new"]
