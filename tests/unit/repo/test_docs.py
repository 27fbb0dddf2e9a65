"""The generated reference pages, the source paths in CONTRIBUTING.md, and the tests behind the manual."""

import re

import pytest
from pydantic import BaseModel, Field

from akv.cli.main import main as akv_main
from clustercli.main import main as clustercli_main
from tests.support.guide import PAGES
from tests.support.paths import REPO_ROOT
from tools.chart_engines import ENGINES_FILE, render_engines
from tools.chart_schema import SCHEMA_FILE, render_schema
from tools.docs_reference import describe_command, describe_settings, render_pages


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


def test_threat_model_names_existing_tests() -> None:
    rows = re.findall(r"^\| .* \| (`.*`) \|$", (REPO_ROOT / "docs/deploy/threat-model.md").read_text(), re.M)
    existing = set()
    for path in (REPO_ROOT / "tests").rglob("*"):
        if path.suffix in {".py", ".cpp"}:
            existing |= {path.stem, *re.findall(r"(?:def |TEST\w*\(\w+,\s)(\w+)", path.read_text())}
    assert rows
    assert set(re.findall(r"\w+", " ".join(rows))) - existing == set()


def test_every_getting_started_page_is_run() -> None:
    tests = "".join(path.read_text() for path in (REPO_ROOT / "tests").rglob("test_*.py"))
    assert set(re.findall(r'follow_guide\("([\w.-]+)"', tests)) == {page.name for page in PAGES.iterdir()}
