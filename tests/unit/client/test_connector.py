"""Engine-neutral connector logic: keys and options."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from akv_client.connector.keys import (
    AdapterFingerprints,
    Shard,
    block_hash,
    fingerprint,
    hash_files,
    weight_files,
)
from akv_client.connector.options import ConnectorOptions

ROOT = fingerprint("model")


def test_every_input_changes_the_key() -> None:
    hashes = [
        block_hash(ROOT, [1, 2]),
        block_hash(ROOT, [2, 1]),
        block_hash(ROOT, [1, 2, 0]),
        block_hash(fingerprint("other model"), [1, 2]),
        block_hash(block_hash(ROOT, [1, 2]), [1, 2]),
        block_hash(ROOT, [1, 2], [("cache_salt", "a")]),
        block_hash(ROOT, [1, 2], [("mm", "a", 0)]),
        block_hash(ROOT, [1, 2], [("mm", "a", 1)]),
    ]
    keys = [key for shard in (Shard(0, 0), Shard(0, 1), Shard(1, 0)) for key in shard.keys(hashes)]
    assert len(set(keys)) == len(keys)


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


def test_replaced_adapter_has_no_fingerprint_until_it_is_loaded_under_a_new_id(tmp_path: Path) -> None:
    adapters, file = AdapterFingerprints(), tmp_path / "adapter_model.safetensors"
    file.write_bytes(b"first")
    first = adapters.get(1, str(tmp_path))
    assert first is not None

    file.write_bytes(b"second")
    assert adapters.get(1, str(tmp_path)) is None
    assert adapters.get(2, str(tmp_path)) not in (None, first)
    assert adapters.get(3, "someone/adapter-on-the-hub") is None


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
