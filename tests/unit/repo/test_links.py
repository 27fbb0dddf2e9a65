"""Links and syntax of the Markdown files as a forge shows them, and references to the manual from code."""

import posixpath
import re
import subprocess
from collections import Counter

import pytest

from tests.support.paths import REPO_ROOT
from tests.support.prerequisites import require_programs

_FENCED_BLOCK = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
_CODE_SPAN = re.compile(r"`[^`]+`")
_RELATIVE_LINK = re.compile(r"\]\((?![a-z]+:)([^)\s]+)")
_MKDOCS_SYNTAX = re.compile(r"^ *(?:!!!|\?\?\?|:::|: {3}).*", re.MULTILINE)


def git(*arguments: str) -> list[str]:
    return subprocess.check_output(["git", *arguments], cwd=REPO_ROOT, text=True, timeout=60).splitlines()


@pytest.fixture(scope="module")
def tracked() -> set[str]:
    if not (REPO_ROOT / ".git").exists():
        pytest.skip("not a Git checkout")
    require_programs("git")
    return set(git("ls-files"))


def prose(path: str) -> str:
    return _FENCED_BLOCK.sub("", (REPO_ROOT / path).read_text(encoding="utf-8"))


def anchors(markdown: str) -> set[str]:
    """Return the anchors that GitHub derives from the headings. It numbers repeated ones."""
    headings = re.findall(r"^#+ (.*)$", markdown, re.MULTILINE)
    slugs = Counter(re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings)
    return {f"{slug}-{n}" if n else slug for slug, count in slugs.items() for n in range(count)}


def resolves(link: str, source: str, tracked: set[str]) -> bool:
    """Return True if `link`, read in the file `source`, leads to a tracked file or folder and its anchor."""
    path, _, anchor = link.partition("#")
    target = posixpath.normpath(posixpath.join(posixpath.dirname(source), path)) if path else source
    if target not in tracked:
        return not anchor and any(file.startswith(f"{target}/") for file in tracked)
    return not anchor or anchor in anchors(prose(target))


def test_anchors_follow_the_forge() -> None:
    page = "# PUT (4) and `GET`\n## I/O: a - b\n## Limits\n### Limits\n"
    assert anchors(page) == {"put-4-and-get", "io-a---b", "limits", "limits-1"}


def test_broken_links_are_detected(tracked: set[str]) -> None:
    assert resolves("../README.md", "docs/index.md", tracked)
    assert not resolves("README.md", "docs/index.md", tracked)
    assert not resolves("#no-such-heading", "docs/index.md", tracked)


def test_relative_links_resolve(tracked: set[str]) -> None:
    links = [
        (source, link)
        for source in sorted(tracked)
        if source.endswith(".md")
        for link in _RELATIVE_LINK.findall(_CODE_SPAN.sub("", prose(source)))
    ]
    assert links
    assert [(source, link) for source, link in links if not resolves(link, source, tracked)] == []


def test_references_to_the_manual_resolve(tracked: set[str]) -> None:
    references = git("grep", "-IoE", r"\bdocs/[a-z/-]+\.md(#[a-z0-9-]+)?")
    assert [line for line in references if not resolves(line.partition(":")[2], "", tracked)] == []


def test_no_syntax_needs_mkdocs(tracked: set[str]) -> None:
    pages = (path for path in sorted(tracked) if path.endswith(".md"))
    assert [(page, line) for page in pages for line in _MKDOCS_SYNTAX.findall(prose(page))] == []
