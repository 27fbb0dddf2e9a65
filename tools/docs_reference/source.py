"""Turns the descriptions in the source code into Markdown."""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from enum import Enum
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

_PAGE = re.compile(r"docs/([a-z/-]+\.md)(#[a-z0-9-]+)?")


def prose(text: str) -> str:
    """Join the lines of a description, and turn each path of a page into a link from docs/reference."""
    return _PAGE.sub(_link, " ".join(text.split()))


def _link(match: re.Match[str]) -> str:
    page, anchor = match.groups("")
    title = (anchor.removeprefix("#") or Path(page).stem).replace("-", " ")
    return f"[{title}](../{page}{anchor})"


def table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Return a table whose first column has identifiers, and whose other columns have prose."""
    lines = [header, ("---",) * len(header)]
    lines += [(f"`{name}`", *map(prose, texts)) for name, *texts in rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def member_docstrings(enum: type[Enum]) -> Iterator[tuple[str, str]]:
    """Yield the value and the docstring of each member.

    Raises:
        ValueError: A member has no docstring.
    """
    [definition] = ast.parse(textwrap.dedent(inspect.getsource(enum))).body
    assert isinstance(definition, ast.ClassDef)
    docstrings = {}
    for pair in pairwise(definition.body):
        match pair:
            case ast.Assign(targets=[ast.Name(id=name)]), ast.Expr(value=ast.Constant(value=str(text))):
                docstrings[name] = text
    for member in enum:
        if member.name not in docstrings:
            raise ValueError(f"{enum.__name__}.{member.name} is undocumented: add a docstring")
        yield member.value, docstrings[member.name]
