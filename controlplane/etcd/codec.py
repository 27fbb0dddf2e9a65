"""JSON encoding and pydantic validation of etcd records."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Generic, TypeVar

from pydantic import TypeAdapter, ValidationError

from controlplane.base.config.errors import first_problem
from controlplane.etcd.errors import StoreError
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    HealthRecord,
    HostRecord,
    RegistryEntry,
)
from controlplane.model.generations import DefaultGenerations, NamespaceRecord

T = TypeVar("T")


class RecordError(StoreError):
    """A record failed validation. The message identifies the invalid field."""


def encode(fields: Mapping[str, Any]) -> bytes:
    """Serialize to canonical JSON, so that equal records have equal bytes.

    Raises:
        RecordError: A string is not valid Unicode.
    """
    text = json.dumps(fields, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise RecordError(f"invalid Unicode in record: {ascii(text[: error.start + 1])[-60:]}") from None


def _parse_object(value: bytes) -> Mapping[str, Any]:
    try:
        parsed = json.loads(value)
    except (ValueError, RecursionError) as error:
        raise RecordError(f"not JSON: {error}") from None
    if not isinstance(parsed, dict):
        raise RecordError("not a JSON object")
    return parsed


class Codec(Generic[T]):
    """Converts a dataclass or pydantic model to and from an etcd value.

    Types are checked strictly. Unknown fields are ignored, so that newer versions can add fields.

    Args:
        record_type: The record class.
        key_fields: Fields that come from the etcd key or its metadata and are left out of the value.
    """

    def __init__(self, record_type: type[T], *key_fields: str) -> None:
        self.record_type = record_type
        self._adapter = TypeAdapter(record_type)
        self._key_fields = set(key_fields)

    def json_schema(self) -> dict[str, Any]:
        """Return the schema that `decode` accepts. tests/formats stores this schema for each release."""
        return {**self._adapter.json_schema(), "key_fields": sorted(self._key_fields)}

    def encode(self, record: T) -> bytes:
        """Serialize a record to canonical JSON."""
        return encode(self._adapter.dump_python(record, exclude=self._key_fields))

    def decode(self, value: bytes, /, **from_key: object) -> T:
        """Parse and validate an etcd value.

        Args:
            value: The stored JSON.
            from_key: Fields parsed from the etcd key. If the value also stores a field, the two must match.

        Raises:
            RecordError: The value is malformed or contradicts its key.
        """
        fields = _parse_object(value)
        for name in from_key.keys() - self._key_fields:
            if fields.get(name) != from_key[name]:
                raise RecordError(f"{name}: {fields.get(name)!a:.60} does not match the key")
        try:
            # Re-encode as JSON, because pydantic's strict mode converts only JSON input to tuples, enums and
            # dataclasses.
            return self._adapter.validate_json(encode({**fields, **from_key}), strict=True)
        except RecursionError:
            raise RecordError("JSON is nested too deeply") from None
        except ValidationError as error:
            raise RecordError(first_problem(error)) from None


CONFIG = Codec(ClusterConfig)
REGISTRY = Codec(RegistryEntry)
NAMESPACE = Codec(NamespaceRecord, "name")
GENERATIONS = Codec(DefaultGenerations)
HOST = Codec(HostRecord, "host")
CARD = Codec(CardRecord, "host", "device", "create_revision")
HEALTH = Codec(HealthRecord, "host", "device")
