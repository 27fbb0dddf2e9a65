"""Safe, size-limited loading of YAML configuration files."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import yaml

from controlplane.base.files import NotReadableError, read_bounded

MAX_BYTES = 1 << 20


class YamlError(ValueError):
    """The file is not a valid YAML mapping. The message is a single line."""


class _StrictLoader(yaml.SafeLoader):
    """SafeLoader that rejects duplicate keys and reads `0100` and `1:30` as strings, not integers."""

    def check_printable(self, data: str) -> None:
        """Report a control character by its line, where PyYAML gives only an offset."""
        if found := self.NON_PRINTABLE.search(data):
            line = len(data[: found.end()].splitlines())
            raise YamlError(
                f"line {line}: YAML does not allow the character {found[0]!r}; remove it, or save the file "
                "as UTF-8"
            )

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        """Report an invalid value by line number only, since it may be a secret."""
        try:
            return super().construct_object(node, deep)
        except YamlError:
            raise
        except (ValueError, OverflowError, LookupError, AttributeError) as error:
            line = node.start_mark.line + 1
            raise YamlError(
                f"line {line}: the value can't be read; write it in quotes or correct it"
            ) from error

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        """Reject duplicate and non-string keys."""
        seen: dict[str, int] = {}
        for key_node, _ in node.value:
            line = key_node.start_mark.line + 1
            if not isinstance(key_node, yaml.ScalarNode) or key_node.tag != "tag:yaml.org,2002:str":
                raise YamlError(f"line {line}: a key must be a plain word; write KEY: VALUE")
            if key_node.value in seen:
                raise YamlError(
                    f"{key_node.value}: duplicate key in lines {seen[key_node.value]} and {line}; remove one"
                )
            seen[key_node.value] = line
        return super().construct_mapping(node, deep)


def _plain_scalars(loader: type[yaml.SafeLoader]) -> None:
    """Restrict implicit integers to decimal and turn off implicit dates."""
    excluded = {"tag:yaml.org,2002:int", "tag:yaml.org,2002:timestamp"}
    loader.yaml_implicit_resolvers = {
        first: [(tag, pattern) for tag, pattern in resolvers if tag not in excluded]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }
    loader.add_implicit_resolver(
        "tag:yaml.org,2002:int", re.compile(r"[-+]?(?:0|[1-9][0-9_]*)$", re.ASCII), list("-+0123456789")
    )


_plain_scalars(_StrictLoader)


def load_mapping(path: Path) -> dict[str, Any]:
    """Load a file that holds one mapping. An empty file gives an empty mapping.

    Raises:
        YamlError: The file is unreadable, too large or malformed.
    """
    try:
        data = read_bounded(path, MAX_BYTES)
    except OSError as error:
        raise YamlError(f"cannot be read: {error.strerror}; check path and permissions") from error
    except NotReadableError as error:
        raise YamlError(str(error)) from error
    document = _parse(data)
    if document is None:
        return {}
    if not isinstance(document, dict):
        raise YamlError(f"is a {type(document).__name__}, not lines of KEY: VALUE; write one mapping")
    return document


def _parse(data: bytes) -> Any:
    try:
        return yaml.load(data, Loader=_StrictLoader)  # noqa: S506 (it is a SafeLoader)
    except yaml.reader.ReaderError as error:
        line = len(data[: error.position + 1].splitlines())
        raise YamlError(f"is not UTF-8 text in line {line}; save it as UTF-8") from error
    except yaml.MarkedYAMLError as error:
        raise YamlError(_syntax_line(error)) from error
    except YamlError:
        raise
    except RecursionError as error:
        raise YamlError("is nested too deeply for a configuration: is it the right file?") from error
    except (ValueError, OverflowError) as error:  # PyYAML does not check the number in a `\U` escape.
        raise YamlError(f"is not YAML: {error}; correct the syntax") from error


def _syntax_line(error: yaml.MarkedYAMLError) -> str:
    mark = error.problem_mark
    position = f"line {mark.line + 1}, column {mark.column + 1}" if mark else "unknown position"
    cause = error.problem or error.context
    # The parser notices an unclosed quote or bracket only later, so name the line in which it opens.
    if mark and error.context_mark and error.context_mark.line != mark.line:
        cause = f"{error.context} in line {error.context_mark.line + 1}, {cause}"
    return f"{position}: {cause}; correct the YAML syntax there"
