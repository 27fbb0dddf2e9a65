"""Engine-neutral connector logic: keys and options."""

import enum
import os
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from akv_client.connector_options import ConnectorOptions, read_secret_file
from akv_client.identity.keys import fingerprint, part_key


def test_parts_of_blocks_have_distinct_keys() -> None:
    pairs = [(b"a", b"0/1"), (b"a", b"0/10"), (b"a", b"01/0"), (b"a0", b"/1"), (b"b", b"0/1")]
    pairs.append((b"0a", b"0/1"))  # Its part and hash concatenate as those of the second pair do.
    assert len({part_key(*pair) for pair in pairs}) == len(pairs)


@pytest.mark.parametrize("seed", ["1", "2"])
def test_fingerprint_is_the_same_in_every_process(seed: str) -> None:
    script = (
        "from akv_client.identity.keys import *; print(fingerprint({'b': set('uvwxyz'), 'a': b'1'}).hex())"
    )
    output = subprocess.check_output(
        [sys.executable, "-c", script], env=os.environ | {"PYTHONHASHSEED": seed}
    )
    assert output.decode().strip() == fingerprint({"a": b"1", "b": set("uvwxyz")}).hex()


def test_different_settings_have_different_fingerprints() -> None:
    dtype = enum.Enum("dtype", ["float16", "bfloat16"])
    values = [None, 0, 1, 1.5, "1", "31", b"1", b"2", [1, 2], [2, 1], {1}, {2}, {"a": 1}, {"b": 1}, *dtype]
    assert len({fingerprint({"setting": value}) for value in values}) == len(values)


def test_fingerprint_refuses_an_address() -> None:
    with pytest.raises(TypeError, match="cannot identify"):
        fingerprint({"hook": object()})


def test_fingerprint_covers_fields_that_a_repr_omits() -> None:
    @dataclass
    class Settings:
        scale: int = field(repr=False)

    assert fingerprint(Settings(1)) != fingerprint(Settings(2))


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


@pytest.mark.parametrize("text", ["{}", "{}\n", "\ufeff{}\r\n", "\n  {} \t\n\n", "{}\u00a0\n"])
@pytest.mark.parametrize("digits", ["5a" * 32, "5A" * 32, "5a " * 32])
def test_every_spelling_of_a_secret_file_gives_the_same_secret(
    tmp_path: Path, text: str, digits: str
) -> None:
    (tmp_path / "secret").write_text(text.format(digits), encoding="utf-8")
    assert read_secret_file(tmp_path / "secret") == b"Z" * 32


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (("5a" * 32).encode("utf-16"), "not UTF-8 text"),
        (b'"%s"' % (b"5a" * 32), "quotes"),
        (b"# chat\n" + b"5a" * 32, "comments"),
        (b"5a" * 31, "64 hexadecimal digits"),
        (b"", "64 hexadecimal digits"),
    ],
)
def test_bad_secret_file_is_named_without_its_content(tmp_path: Path, content: bytes, cause: str) -> None:
    (tmp_path / "secret").write_bytes(content)
    with pytest.raises(ValueError, match=f"secret .*{cause}") as error:
        ConnectorOptions(secret_file=str(tmp_path / "secret")).connect(0)
    assert "5a5a" not in str(error.value)
