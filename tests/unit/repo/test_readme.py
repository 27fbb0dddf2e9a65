"""The README stays short, and gets a new user running on its first screen."""

import re

from tests.support.paths import REPO_ROOT
from tests.support.runbook import read_section

README = (REPO_ROOT / "README.md").read_text()


def test_readme_has_at_most_1000_words() -> None:
    assert len(README.split()) <= 1000


def test_readme_begins_with_the_guides_installation_and_the_commands_for_a_clone() -> None:
    first_section = README.partition("\n## ")[0]
    [installation] = re.findall(r"```sh\n(.*?)```", read_section("Install", "guide/start.md"), re.DOTALL)
    for commands in (installation, "akv run vllm serve", "\nmake demo ", "\nmake test "):
        assert commands in first_section
