"""The page of the client's API, from its signatures and docstrings."""

import ast
import inspect
import sys
from collections.abc import Iterator

import akv_client


def page() -> Iterator[str]:
    yield f"# Python API\n\n{inspect.getdoc(akv_client)}\n"
    for name, definition in _exported_definitions():
        yield f"## {name}\n\n```python\n{definition}\n```\n"


def _exported_definitions() -> Iterator[tuple[str, str]]:
    """Yield each name that `akv_client` exports, with its source reduced to signatures and docstrings."""
    for statement in ast.parse(inspect.getsource(akv_client)).body:
        if isinstance(statement, ast.ImportFrom) and statement.module:
            module = ast.parse(inspect.getsource(sys.modules[statement.module]))
            definitions = dict(_public_definitions(module.body))
            for alias in statement.names:
                yield alias.name, ast.unparse(ast.Module(definitions[alias.name], [])).strip()


def _public_definitions(body: list[ast.stmt]) -> Iterator[tuple[str, list[ast.stmt]]]:
    """Yield the name and statements of each public class, function and variable, without implementations."""
    for index, node in enumerate(body):
        docstring: list[ast.stmt] = []
        match node:
            case ast.FunctionDef(name=name):
                node.body = _leading_docstring(node.body) or ast.parse("...").body
            case ast.ClassDef(name=name):
                members = [statement for _, member in _public_definitions(node.body) for statement in member]
                node.body = _leading_docstring(node.body) + members
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                docstring = _leading_docstring(body[index + 1 :])
            case _:
                continue
        if not name.startswith("_"):
            yield name, [node, *docstring]


def _leading_docstring(body: list[ast.stmt]) -> list[ast.stmt]:
    match body:
        case [ast.Expr(value=ast.Constant(value=str())) as docstring, *_]:
            return [docstring]
    return []
