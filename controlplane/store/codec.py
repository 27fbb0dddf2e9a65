"""JSON encoding and pydantic validation of etcd records."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any, Generic, TypeVar

from pydantic import TypeAdapter, ValidationError

from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    Health,
    HealthRecord,
    HostRecord,
    RegistryEntry,
)
from controlplane.store.errors import StoreError

T = TypeVar("T")


class RecordError(StoreError):
    """A record failed validation. The message names the field."""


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


class Fields:
    """The fields of one JSON object, read by name and type. Every reader raises RecordError."""

    def __init__(self, value: bytes | Mapping[str, Any]) -> None:
        self._values: Mapping[str, Any] = _parse_object(value) if isinstance(value, bytes) else value

    def text(self, name: str, *, empty: bool = False) -> str:
        """A string, not empty unless `empty`."""
        value = self._typed(name, str, "a text")
        if not value and not empty:
            raise RecordError(f"{name} is empty")
        return _sendable(name, value)

    def optional_text(self, name: str) -> str:
        """A string that older writers did not write; empty when it is missing."""
        return self.text(name, empty=True) if name in self._values else ""

    def integer(self, name: str, low: int, high: int) -> int:
        """A whole number from `low` to `high`."""
        value = self._typed(name, int, "a whole number")
        if not low <= value <= high:
            raise RecordError(f"{name} is {value!r:.60}, which is not in {low}..{high}")
        return value

    def optional_integer(self, name: str, low: int, high: int) -> int:
        """A whole number that older writers did not write; 0 when it is missing."""
        return self.integer(name, low, high) if name in self._values else 0

    def number(self, name: str) -> float:
        """A finite number."""
        value = self._get(name)
        if isinstance(value, bool) or not isinstance(value, (int, float)):
            raise RecordError(f"{name} is {value!r:.60}, not a number")
        try:
            number = float(value)
        except OverflowError:
            raise RecordError(f"{name} is {value!r:.60}…, too large a number") from None
        if not math.isfinite(number):
            raise RecordError(f"{name} is {value!r}, not a number")
        return number

    def flag(self, name: str) -> bool:
        """`true` or `false`."""
        return self._typed(name, bool, "true or false")

    def texts(self, name: str) -> dict[str, str]:
        """An object of strings."""
        value = self._typed(name, dict, "an object")
        if not all(isinstance(item, str) for item in value.values()):
            raise RecordError(f"{name} has a value that is not a text")
        return {_sendable(name, key): _sendable(name, item) for key, item in value.items()}

    def integers(self, name: str) -> tuple[int, ...]:
        """A list of whole numbers."""
        value = self._typed(name, list, "a list")
        if not all(type(item) is int for item in value):
            raise RecordError(f"{name} has an item that is not a whole number")
        return tuple(value)

    def strings(self, name: str) -> tuple[str, ...]:
        """A list of strings."""
        value = self._typed(name, list, "a list")
        if not all(isinstance(item, str) for item in value):
            raise RecordError(f"{name} has an item that is not a text")
        return tuple(_sendable(name, item) for item in value)

    def object(self, name: str) -> Fields:
        """An object."""
        return Fields(self._typed(name, dict, "an object"))

    def objects(self, name: str) -> list[Fields]:
        """A list of objects."""
        value = self._typed(name, list, "a list")
        if not all(isinstance(item, dict) for item in value):
            raise RecordError(f"{name} has an item that is not an object")
        return [Fields(item) for item in value]

    def health(self, name: str) -> Health:
        """0, 1 or 2."""
        return Health(self.integer(name, 0, 2))

    def _get(self, name: str) -> Any:
        if name not in self._values:
            raise RecordError(f"{name} is missing")
        return self._values[name]

    def _typed(self, name: str, kind: type[T], what: str) -> T:
        value = self._get(name)
        if type(value) is not kind:
            raise RecordError(f"{name} is {value!r:.60}, not {what}")
        return value


def _sendable(name: str, text: str) -> str:
    """The text itself; half a surrogate pair, which JSON can hold, is in no message and in no log."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise RecordError(f"{name} is {text!a:.60}, which is no Unicode text") from None
    return text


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

    Types are checked strictly. Unknown fields are ignored, so that newer versions can add some.

    Args:
        record_type: The record class.
        key_fields: Fields that are part of the etcd key and are left out of the value.
    """

    def __init__(self, record_type: type[T], *key_fields: str) -> None:
        self._adapter = TypeAdapter(record_type)
        self._key_fields = set(key_fields)

    def encode(self, record: T) -> bytes:
        """Serialize a record to canonical JSON."""
        return encode(self._adapter.dump_python(record, exclude=self._key_fields))

    def decode(self, value: bytes, /, **from_key: object) -> T:
        """Parse and validate an etcd value.

        Args:
            value: The stored JSON.
            from_key: Fields parsed from the etcd key. Any that the value also stores must match.

        Raises:
            RecordError: The value is malformed or contradicts its key.
        """
        fields = _parse_object(value)
        for name in from_key.keys() - self._key_fields:
            if fields.get(name) != from_key[name]:
                raise RecordError(f"{name}: {fields.get(name)!a:.60} does not match the key")
        try:
            # In strict mode, only JSON input is converted to tuples, enums and dataclasses.
            return self._adapter.validate_json(encode({**fields, **from_key}), strict=True)
        except RecursionError:
            raise RecordError("JSON is nested too deeply") from None
        except ValidationError as error:
            first = error.errors()[0]
            field = ".".join(map(str, first["loc"])) or "record"
            raise RecordError(f"{field:.60}: {first['msg'].removeprefix('Value error, '):.200}") from None


CONFIG = Codec(ClusterConfig)
REGISTRY = Codec(RegistryEntry)
HOST = Codec(HostRecord, "host")
CARD = Codec(CardRecord, "host", "device")
HEALTH = Codec(HealthRecord, "host", "device")
