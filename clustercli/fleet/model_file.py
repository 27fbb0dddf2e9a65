"""Parser for the YAML files of `fleet models apply`, whose keys are the fields of `fleet_pb2.Model`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.json_format import ParseDict, ParseError

from akv.v1 import fleet_pb2
from controlplane.base.config.strict_yaml import YamlError, load_mapping
from controlplane.base.proto_fields import is_repeated

_READ_ONLY_FIELD = "revision"
_YAML_TYPES: dict[int, tuple[str, tuple[type, ...]]] = {
    FieldDescriptor.CPPTYPE_STRING: ("text; quote numeric values", (str,)),
    FieldDescriptor.CPPTYPE_BOOL: ("true or false", (bool,)),
    FieldDescriptor.CPPTYPE_DOUBLE: ("a number", (int, float)),
    FieldDescriptor.CPPTYPE_MESSAGE: ("a mapping", (dict,)),
}
_INTEGER = ("an integer", (int,))


class ModelFileError(Exception):
    """A model file is unreadable or invalid."""


def read_model(path: Path) -> fleet_pb2.Model:
    """Parse a model file, checking keys and types. The fleet service validates the values.

    Raises:
        ModelFileError: The file is unreadable or invalid. The message includes its path and any invalid key.
    """
    try:
        document = load_mapping(path)
    except YamlError as error:
        raise ModelFileError(f"{path}: {error}") from None
    if _READ_ONLY_FIELD in document:
        raise ModelFileError(f"{path}: {_READ_ONLY_FIELD} is assigned by the service; remove the line")
    if problem := next(_problems(document, fleet_pb2.Model.DESCRIPTOR, ""), None):
        raise ModelFileError(f"{path}: {problem}")
    try:
        return ParseDict(document, fleet_pb2.Model())
    except ParseError as error:
        raise ModelFileError(f"{path}: {error}") from None


def _problems(document: dict[Any, Any], descriptor: Descriptor, prefix: str) -> Iterator[str]:
    """Yield a message per unknown key or wrong type. `prefix` is the path of `document` in the file."""
    for key, value in document.items():
        field = descriptor.fields_by_name.get(key)
        if field is None:
            known = ", ".join(name for name in descriptor.fields_by_name if name != _READ_ONLY_FIELD)
            yield f"{prefix}{key} is not a key of a {descriptor.name.lower()}: valid keys are {known}"
        elif value is None:
            continue  # null selects the default, as in the output of `fleet models`
        elif field.message_type is not None and field.message_type.GetOptions().map_entry:
            yield from _map_problems(value, f"{prefix}{key}")
        elif is_repeated(field):
            yield from _list_problems(value, field, f"{prefix}{key}")
        else:
            yield from _value_problems(value, field, f"{prefix}{key}")


def _map_problems(value: Any, name: str) -> Iterator[str]:
    if not isinstance(value, dict) or not all(isinstance(v, str) for pair in value.items() for v in pair):
        yield f"{name} is {value!r}, not a mapping of strings; quote numeric values, true and false"


def _list_problems(value: Any, field: FieldDescriptor, name: str) -> Iterator[str]:
    if not isinstance(value, list):
        yield f"{name} is {value!r}, not a list"
        return
    for index, entry in enumerate(value):
        yield from _value_problems(entry, field, f"{name}[{index}]")


def _value_problems(value: Any, field: FieldDescriptor, name: str) -> Iterator[str]:
    expected, types = _YAML_TYPES.get(field.cpp_type, _INTEGER)
    if not isinstance(value, types) or (isinstance(value, bool) and bool not in types):
        yield f"{name} is {value!r}, not {expected}"
    elif isinstance(value, dict) and field.message_type is not None:
        yield from _problems(value, field.message_type, f"{name}.")
