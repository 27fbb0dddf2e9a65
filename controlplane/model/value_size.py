"""The alarm about values that a gateway does not store because of their size."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import AfterValidator

from controlplane.base.units import format_bytes
from controlplane.model.alarm_names import CardAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.namespace_names import check_namespace_name

# The upper bound of the setting `max_value_size`.
MAX_VALUE_SIZE = 1 << 30


@dataclass(frozen=True, slots=True)
class OversizedValue:
    """The largest value that a gateway has recently refused. Mirrors the protobuf message."""

    namespace: Annotated[str, AfterValidator(check_namespace_name)]
    value_bytes: int
    max_value_size: int

    def alarm(self, hostname: str) -> Alarm:
        size = f" of {_size_text(self.value_bytes)}" if self.value_bytes else ""
        if not self.max_value_size:
            limit = "half of a card, or of the namespace's share of a card"
            remedy = "raise --capacity, or store smaller values"
        else:
            limit = f"max_value_size, which is {_size_text(self.max_value_size)}"
            needed = self.value_bytes or "the size in the client's log"
            remedy = (
                f"raise the gateway's max_value_size to at least {needed} "
                "(docs/guide/service.md#change-a-setting), or store smaller values"
            )
            if self.value_bytes > MAX_VALUE_SIZE:
                remedy = f"store smaller values; max_value_size is at most {format_bytes(MAX_VALUE_SIZE)}"
        text = f"a value{size} in namespace {self.namespace} was not stored, because it exceeds {limit}"
        return Alarm("warning", CardAlarm.VALUE_TOO_LARGE, hostname, text, remedy)


def _size_text(size: int) -> str:
    return f"{size} bytes ({format_bytes(size)})"
