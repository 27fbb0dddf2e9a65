"""The README stays short, and shows its diagram before it needs the diagram's terms."""

from tests.support.paths import REPO_ROOT

README = (REPO_ROOT / "README.md").read_text()


def test_readme_has_at_most_1000_words() -> None:
    assert len(README.split()) <= 1000


def test_diagram_comes_before_the_word_card() -> None:
    assert README.index("images/architecture.svg") < README.lower().index("card")
