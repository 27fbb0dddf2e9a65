"""Line ends, encodings and syntax errors in YAML and environment files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from controlplane.base.config.env_file import read_env_file
from controlplane.base.config.errors import ConfigError
from controlplane.base.config.strict_yaml import YamlError, load_mapping
from tests.support.saved_files import SAVED_AS, each_way_to_save


@each_way_to_save(but=("latin-1",))
def test_yaml_is_read_as_editors_save_it(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    (tmp_path / "file").write_bytes(save("# Mine\nname: Müller\nports:\n  - 1\n"))
    assert load_mapping(tmp_path / "file") == {"name": "Müller", "ports": [1]}


@each_way_to_save(but=("latin-1",))
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("b: c: d", "line 2, column 5: mapping values are not allowed"),
        ('b: "c', "quoted scalar in line 2, found unexpected end of stream"),
        ("b: [c", "flow sequence in line 2"),
        ("b: \x1b[0m", "line 2: YAML does not allow the character"),
        ("b: !!bool maybe", "line 2: the value can't be read"),
    ],
)
def test_yaml_error_names_its_line(
    tmp_path: Path, save: Callable[[str], bytes], line: str, message: str
) -> None:
    (tmp_path / "file").write_bytes(save(f"a: Müller\n{line}\nz: 1\n"))
    with pytest.raises(YamlError, match=message):
        load_mapping(tmp_path / "file")


def test_yaml_in_latin_1_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"a: 1\n\xfc: 2\n")
    with pytest.raises(YamlError, match="not UTF-8 text in line 2"):
        load_mapping(tmp_path / "file")


@each_way_to_save(but=("utf-16",))
def test_environment_file_is_read_as_editors_save_it(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    (tmp_path / "file").write_bytes(save("# Müller\x85C=3\nA=1\nB='2 3'\n"))
    assert read_env_file(tmp_path / "file") == {"A": "1", "B": "2 3"}


@pytest.mark.parametrize(("way", "line"), [("utf-16", 1), ("latin-1", 2)])
def test_environment_file_that_systemd_rejects_is_refused(tmp_path: Path, way: str, line: int) -> None:
    (tmp_path / "file").write_bytes(SAVED_AS[way]("# Mine\nA=Müller\n"))
    with pytest.raises(ConfigError, match=f"file:{line}: is not UTF-8 text"):
        read_env_file(tmp_path / "file")
