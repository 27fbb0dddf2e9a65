"""The generated reference pages, the source paths in CONTRIBUTING.md, and the index."""

import re
from enum import StrEnum

import pytest
from pydantic import BaseModel, Field

from akv.cli.main import main as akv_main
from clustercli.main import main as clustercli_main
from tests.support.paths import REPO_ROOT
from tools.chart_engines import ENGINES_FILE, render_engines
from tools.chart_schema import SCHEMA_FILE, render_schema
from tools.docs_reference.commands import describe_command
from tools.docs_reference.pages import render_pages
from tools.docs_reference.settings import describe_settings
from tools.docs_reference.source import member_docstrings


def test_settings_show_alias_default_range_and_nested_fields() -> None:
    class Device(BaseModel):
        port: int = Field(default=80, ge=1, description="TCP port.")

    class Settings(BaseModel):
        devices: list[Device] = Field(alias="DEVICES", description="Cards.")

    assert list(describe_settings(Settings)) == [
        "- **`DEVICES`**: Cards. **Required.**",
        "- **`DEVICES.*.port`**: TCP port. Default: `80`. Range: ≥ 1.",
    ]


def test_undocumented_setting_fails_the_build() -> None:
    class Settings(BaseModel):
        port: int

    with pytest.raises(ValueError, match=r"Settings\.port"):
        list(describe_settings(Settings))


def test_subcommands_are_documented() -> None:
    assert "# clustercli pki issue\n" in "".join(describe_command(clustercli_main, ["clustercli", "pki"]))
    assert "# akv serve\n" in "".join(describe_command(akv_main, ["akv"]))


def test_generated_pages_are_current() -> None:
    stale = [path.name for path, text in render_pages().items() if path.read_text(encoding="utf-8") != text]
    assert not stale, "run `make docs` and commit the result"


def test_chart_schema_is_current() -> None:
    assert SCHEMA_FILE.read_text(encoding="utf-8") == render_schema(), "run `make docs` and commit the result"


def test_charts_description_of_the_engines_is_current() -> None:
    assert ENGINES_FILE.read_text() == render_engines(), "run `make docs` and commit the result"


def test_code_map_paths_exist() -> None:
    code_map = (REPO_ROOT / "CONTRIBUTING.md").read_text().partition("## Map of the code")[2]
    missing = []
    for row in code_map.splitlines():
        # The first path of a row is relative to the repository, and the others to the first.
        if paths := re.findall(r"`([\w.]+/[\w./]*)`", row):
            missing += [
                path
                for path in [paths[0], *(paths[0] + child for child in paths[1:])]
                if not (REPO_ROOT / path).exists()
            ]
    assert code_map
    assert missing == []


def test_an_undocumented_alarm_fails_the_build() -> None:
    class Alarms(StrEnum):
        FIRST = "first"
        """The first alarm."""
        SECOND = "second"

    docstrings = member_docstrings(Alarms)
    assert next(docstrings) == ("first", "The first alarm.")
    with pytest.raises(ValueError, match=r"Alarms\.SECOND"):
        next(docstrings)


def test_no_alarm_has_a_name_outside_the_documented_enums() -> None:
    files = [path for folder in ("controlplane", "clustercli") for path in (REPO_ROOT / folder).rglob("*.py")]
    literal_name = re.compile(r'\bAlarm\(\s*"(?:warning|critical)",\s*f?"')
    assert [path for path in files if literal_name.search(path.read_text())] == []


def test_index_lists_every_page() -> None:
    docs = REPO_ROOT / "docs"
    listed = set(re.findall(r"\]\(([\w/-]+\.md)\)", (docs / "index.md").read_text()))
    assert listed | {"index.md"} == {str(page.relative_to(docs)) for page in docs.rglob("*.md")}
