"""Limits the size of an agent's messages, and the amount of work that one agent can cause on the leader.

Oversized values are truncated instead of rejected, so that the leader can still manage a legitimate node that
exceeds a limit. Default limits apply to every field that is not listed here, including future fields.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from google.protobuf.message import Message

from controlplane.base.backoff import Clock
from controlplane.base.proto_fields import is_repeated

# Size limit of the string fields that `_STRING_BYTES` does not list. In any field whose limit is at most
# NAME_BYTES, a value with unprintable characters is replaced by "?".
NAME_BYTES = 256
_MESSAGE_BYTES, _PATH_BYTES = 1024, 4096
_STRING_BYTES = {
    **dict.fromkeys(("error", "text", "remedy", "reason", "problems", "last_output"), _MESSAGE_BYTES),
    **dict.fromkeys(("sm_error", "subnet_managers_error", "cpus", "source"), _MESSAGE_BYTES),
    **dict.fromkeys(("path", "removed", "detail"), _PATH_BYTES),
    "lines": 16 << 10,
    "output": 64 << 10,
    # The following fields have tight limits, because they are stored in etcd for every faulty link.
    **dict.fromkeys(("guid", "port_guid", "mode"), 16),
    "name": 64,
}
DEFAULT_ITEMS = 64
_ITEMS = {
    **dict.fromkeys(("gpus", "gpu_uuids", "counters", "file_systems"), 256),
    **dict.fromkeys(("ports", "hcas"), 512),
    **dict.fromkeys(("running_shards", "shards", "sources", "weights", "removed", "kept", "checks"), 4096),
    "lines": 5000,
    **dict.fromkeys(("devices", "links"), 20_000),
}
# Float fields hold seconds, percentages and Gb/s. A value beyond this limit is replaced by 0, because it
# could break JSON output and date formatting.
MAX_FLOAT = 1e9

# Each agent's rate limit. One unit is the cost of a small message, and an idle agent uses less than one unit
# per second.
UNITS_PER_SECOND, BURST_UNITS = 100.0, 2000.0
BYTES_PER_UNIT, CPU_SECONDS_PER_UNIT = 8 << 10, 0.0005
# Extra units charged for an agent's restart, because the leader must update the node's record in etcd.
INCARNATION_UNITS = 200


@dataclass(slots=True)
class Budgets:
    """A token bucket for each node. A bucket refills at `rate` units per second, up to `burst` units.

    Work is charged after it is done, when its cost is known, so a bucket's balance can be negative.
    """

    rate: float
    burst: float
    clock: Clock = time.monotonic
    _full_at: dict[str, float] = field(default_factory=dict)

    def charge(self, node_id: str, units: float) -> None:
        self._full_at[node_id] = max(self._full_at.get(node_id, 0.0), self.clock()) + units / self.rate

    def delay(self, node_id: str) -> float:
        """Return the seconds until the node's balance is no longer negative."""
        return max(0.0, self._full_at.get(node_id, 0.0) - self.burst / self.rate - self.clock())


def truncate(message: Message) -> list[str]:
    """Apply the limits in place and drop unknown fields. Return the names of the truncated fields."""
    exceeded = sorted(set(_truncate_fields(message)))
    message.DiscardUnknownFields()
    return exceeded


def _truncate_fields(message: Message) -> Iterator[str]:
    for descriptor, value in message.ListFields():
        name = descriptor.name
        if isinstance(value, Message):
            yield from _truncate_fields(value)
        elif isinstance(value, str | float):
            if (allowed := _allowed(name, value)) != value:
                setattr(message, name, allowed)
                yield name
        elif hasattr(value, "items"):
            yield from _truncate_map(name, value)
        elif is_repeated(descriptor):
            yield from _truncate_list(name, value)


def _truncate_list(name: str, items: Any) -> Iterator[str]:
    if len(items) > (limit := _ITEMS.get(name, DEFAULT_ITEMS)):
        del items[limit:]
        yield name
    for index, item in enumerate(items):
        if isinstance(item, Message):
            yield from _truncate_fields(item)
        elif (allowed := _allowed(name, item)) != item:
            items[index] = allowed
            yield name


def _truncate_map(name: str, entries: Any) -> Iterator[str]:
    kept = {key: entries[key] for key in islice(entries, _ITEMS.get(name, DEFAULT_ITEMS))}
    allowed = {_allowed(name, key): _allowed(name, value) for key, value in kept.items()}
    if len(kept) < len(entries) or allowed != kept:
        entries.clear()
        entries.update(allowed)
        yield name


def _allowed(name: str, value: Any) -> Any:
    if isinstance(value, float):
        return value if abs(value) <= MAX_FLOAT else 0.0
    if not isinstance(value, str):
        return value
    limit = _STRING_BYTES.get(name, NAME_BYTES)
    text = value[:limit] if value.isascii() else value.encode()[:limit].decode(errors="ignore")
    return "?" if limit <= NAME_BYTES and not text.isprintable() else text
