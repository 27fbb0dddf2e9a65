"""The tables of docs/operate/upgrade.md have a true row for this release."""

from akv_client.compat.releases import TESTED_RELEASES

from tests.formats import card, values
from tests.support.releases import THIS
from tests.support.runbook import read_section


def row_of_this_release(title: str) -> dict[str, str]:
    lines = read_section(title, "operate/upgrade.md").splitlines()
    heading, *rows = (line.strip("| ").split(" | ") for line in lines if line.startswith("|"))
    [row] = (row for row in rows if row[0] == THIS.series)
    return dict(zip(heading[1:], row[1:], strict=True))


def test_engine_releases() -> None:
    assert row_of_this_release("Choose a client") == TESTED_RELEASES


def test_stored_formats() -> None:
    expected = {"Card format": card.FORMAT.version, "Value format": values.FORMAT.version}
    assert row_of_this_release("Will the cards start empty?") == expected
