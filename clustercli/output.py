"""Conversion of responses to JSON documents, and escaping of untrusted text for the terminal."""

from __future__ import annotations

import re
from typing import Any

from google.protobuf.descriptor import EnumDescriptor
from google.protobuf.message import Message

from controlplane.base.proto_fields import is_repeated


def to_document(message: Message) -> dict[str, Any]:
    """Convert a message to a JSON-serialisable dict with every field; unset optional fields are None.

    Unlike protobuf's JSON mapping, 64-bit integers stay numbers and enums become short lower-case names.
    """
    return {field.name: _field_value(message, field) for field in message.DESCRIPTOR.fields}


def _field_value(message: Message, field: Any) -> Any:
    value = getattr(message, field.name)
    if _is_map(field):
        return {key: value[key] for key in sorted(value)}
    if is_repeated(field):
        return [_convert(field, item) for item in value]
    if field.has_presence and not message.HasField(field.name):
        return None
    return _convert(field, value)


def _is_map(field: Any) -> bool:
    descriptor = field.message_type
    return descriptor is not None and bool(descriptor.GetOptions().map_entry)


def _convert(field: Any, value: Any) -> Any:
    if isinstance(value, Message):
        return to_document(value)
    if field.enum_type is not None:
        return _enum_name(field.enum_type, value)
    return value


def _enum_name(descriptor: EnumDescriptor, number: int) -> str:
    """Return `running` for SHARD_STATE_RUNNING, or the number as a string if the value is unknown."""
    known = descriptor.values_by_number.get(number)
    if known is None:
        return str(number)
    names = [value.name for value in descriptor.values]
    prefix = names[0].removesuffix("UNSPECIFIED")
    return known.name.removeprefix(prefix).lower()


# Control characters except tab and newline, and bidirectional overrides.
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
# ANSI colour sequences, common in engine logs.
_COLOUR = re.compile(r"(\x1b\[[0-9;]*m)")
_RESET_COLOUR = "\x1b[0m"


def escape_controls(text: str) -> str:
    """Escape control characters, so that text from a node cannot inject terminal commands."""
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def escape_log_line(text: str) -> str:
    """Escape a log line but keep its colours, resetting them at the end."""
    parts = _COLOUR.split(text)
    escaped = "".join(part if number % 2 else escape_controls(part) for number, part in enumerate(parts))
    return escaped + _RESET_COLOUR if len(parts) > 1 else escaped


def escape_document(value: Any) -> Any:
    """Escape every string in a document."""
    if isinstance(value, str):
        return escape_controls(value)
    if isinstance(value, dict):
        return {escape_document(key): escape_document(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [escape_document(inner) for inner in value]
    return value
