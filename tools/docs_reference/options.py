"""The page of the connectors' options, from the docstrings of their dataclasses."""

import inspect
import json
import re
from collections.abc import Iterator
from dataclasses import fields

from akv_client.connector_options import ConnectorOptions, OffloadOptions, parse_options

from tools.docs_reference.source import table

_INTRODUCTION = """\
# Connector options

No option is required. Set one with `akv run --option`, or in vLLM's `kv_connector_extra_config`:

```sh
akv run --option namespace=chat vllm serve MODEL
```
"""
# An entry of a docstring's section `Attributes`, whose further lines are indented more.
_ATTRIBUTE = re.compile(r"^    (\w+): (.*(?:\n {8}.*)*)", re.MULTILINE)


def page() -> Iterator[str]:
    vllm_only, vllm = parse_options({})
    yield _INTRODUCTION
    yield "## vLLM and SGLang\n"
    yield table(("Option", "vLLM's default", "SGLang's default", "Meaning"), _rows(vllm, ConnectorOptions()))
    yield "## Only vLLM\n"
    yield table(("Option", "Default", "Meaning"), _rows(vllm_only))


def _rows(*defaults: ConnectorOptions | OffloadOptions) -> Iterator[tuple[str, ...]]:
    """Yield each option's name, its value in each of `defaults`, and its description."""
    descriptions = dict(_ATTRIBUTE.findall(inspect.getdoc(defaults[0]) or ""))
    for field in fields(defaults[0]):
        values = (getattr(options, field.name) for options in defaults)
        cells = ("" if value is None else f"`{json.dumps(value)}`" for value in values)
        yield field.name, *cells, descriptions[field.name]
