"""Engine-neutral connector logic: keys and options."""

import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest
from akv_client.connector.keys import (
    AdapterFingerprints,
    fingerprint,
    hash_files,
    identify_weights,
    part_key,
    weight_files,
)
from akv_client.connector.options import ConnectorOptions


def test_parts_of_blocks_have_distinct_keys() -> None:
    pairs = [(b"a", b"0/1"), (b"a", b"0/10"), (b"a", b"01/0"), (b"a0", b"/1"), (b"b", b"0/1")]
    assert len({part_key(*pair) for pair in pairs}) == len(pairs)


@pytest.mark.parametrize("seed", ["1", "2"])
def test_fingerprint_is_the_same_in_every_process(seed: str) -> None:
    script = (
        "from akv_client.connector.keys import *; print(fingerprint({'b': set('uvwxyz'), 'a': b'1'}).hex())"
    )
    output = subprocess.check_output(
        [sys.executable, "-c", script], env=os.environ | {"PYTHONHASHSEED": seed}
    )
    assert output.decode().strip() == fingerprint({"a": b"1", "b": set("uvwxyz")}).hex()


def test_one_byte_changes_the_hash_of_the_weights(tmp_path: Path) -> None:
    weights = bytearray(5 << 20)
    (tmp_path / "model.safetensors").write_bytes(weights)
    original = hash_files(weight_files(tmp_path))
    (tmp_path / "README.md").write_text("Not part of the model.")
    assert hash_files(weight_files(tmp_path)) == original

    weights[-12_345] = 1
    (tmp_path / "model.safetensors").write_bytes(weights)
    assert hash_files(weight_files(tmp_path)) != original


def test_weights_are_identified_by_local_files_or_else_by_commit(tmp_path: Path) -> None:
    source, logger = str(tmp_path), logging.getLogger()
    with pytest.raises(ValueError, match="model_id"):
        identify_weights(source, lambda: None, logger)
    assert identify_weights(source, lambda: "abc", logger) == [source, "abc"]
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    assert identify_weights(source, lambda: "abc", logger) == hash_files(weight_files(tmp_path))


def test_replaced_adapter_has_no_fingerprint(tmp_path: Path) -> None:
    adapters, file = AdapterFingerprints(), tmp_path / "adapter_model.safetensors"
    file.write_bytes(b"first")
    first = adapters.get(str(tmp_path))
    assert first is not None

    file.write_bytes(b"second")
    assert adapters.get(str(tmp_path)) is None
    assert AdapterFingerprints().get(str(tmp_path)) not in (None, first)
    assert adapters.get("someone/adapter-on-the-hub") is None


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("sokcet", "/a"),
        ("io_timeout", 0),
        ("io_timeout", "2"),
        ("staging_bytes", True),
        ("model_id", ""),
        ("port", "5557"),
        ("port", 65536),
    ],
)
def test_invalid_option_is_named(name: str, value: object) -> None:
    with pytest.raises(ValueError, match=name):
        ConnectorOptions.parse({name: value})
