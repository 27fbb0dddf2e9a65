"""The tables of docs/reference/compatibility.md have a true row for this release."""

from akv_client.compat.releases import TESTED_RELEASES

from tests.formats import backup, card, clears, directory, drives, values
from tests.support.releases import THIS
from tests.support.runbook import read_section


def find_row(title: str, version: str) -> dict[str, str]:
    lines = read_section(title, "reference/compatibility.md").splitlines()
    heading, *rows = (line.strip("| ").split(" | ") for line in lines if line.startswith("|"))
    [row] = (row for row in rows if row[0] == version)
    return dict(zip(heading[1:], row[1:], strict=True))


def test_engine_releases() -> None:
    assert find_row("Choose a client", THIS.release) == TESTED_RELEASES


def test_stored_formats() -> None:
    columns = {
        "Card format": card,
        "Value format": values,
        "Server's directory": directory,
        "List of drives": drives,
        "Saved clears": clears,
        "Backup": backup,
    }
    expected = {column: module.FORMAT.version for column, module in columns.items()}
    assert find_row("Stored data", THIS.series) == expected
