"""The reports in which gateways list the namespaces that they serve."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import AfterValidator, Field

from controlplane.base.fingerprints import MAX_PER_GATEWAY, Announcement
from controlplane.base.namespaces import check_namespace_name
from controlplane.base.nvme import MAX_CARD_LIMIT
from controlplane.model.versions import GatewayVersions

# A gateway repeats its report at this interval, and the report expires after REPORT_TTL_SECONDS.
REPORT_SECONDS = 10
REPORT_TTL_SECONDS = 75
# A new leader has heard from every gateway by then, even from one that first had to find another host.
REPORT_WARMUP_SECONDS = 2 * REPORT_SECONDS

# The dataplane's `CardFault`. Other names count as "other", so that invented ones cannot fill an alarm.
CARD_FAULTS = frozenset((
    "slow", "command-errors", "corrupt-values", "wrong-length", "no-path", "path-removed",
    "unreachable", "hung", "reset", "closed", "refused", "connection-limit", "auth-failed", "terminated",
    "wrong-id", "wrong-digest", "protocol-error", "controller-fatal", "namespaces-changed", "wrong-serial",
    "no-kv-namespace", "too-few-queues", "local-error", "saturated", "incompatible-version",
))  # fmt: skip

NamespaceName = Annotated[str, AfterValidator(check_namespace_name)]
Generation = Annotated[str, Field(pattern="^([0-9a-f]{32})?$")]
_Serial = Annotated[str, Field(max_length=20)]
_Fault = Annotated[
    str,
    Field(pattern="^[a-z-]{1,32}$"),
    AfterValidator(lambda name: name if name in CARD_FAULTS else "other"),
]
_Serials = Annotated[tuple[_Serial, ...], Field(max_length=MAX_CARD_LIMIT)]
_Count = Annotated[int, Field(ge=0, lt=2**48)]


@dataclass(frozen=True, slots=True)
class GatewayCapacity:
    """The fields are those of the message of this name."""

    workers: int
    cores: int
    host_cores: int
    link_bytes_per_second: Annotated[float, Field(ge=0, le=1e15)]
    saturated: bool


@dataclass(frozen=True, slots=True)
class GatewayReport:
    """Kept in the leader's memory. The fields are those of `ReportGatewayRequest`."""

    namespaces: Annotated[dict[NamespaceName, Generation], Field(max_length=1024)]
    draining_serials: _Serials
    blocks_moved: _Count
    copies_pending: _Count
    copies_failed: _Count
    idle: bool
    card_faults: Annotated[dict[_Serial, _Fault], Field(max_length=MAX_CARD_LIMIT)]
    hostname: Annotated[str, Field(max_length=64)]
    clients: int
    status_age_seconds: Annotated[float, Field(ge=0, le=1e9)]
    # The ID of the latest `TrafficSample`.
    sample_id: int
    announcements: Annotated[tuple[Announcement, ...], Field(max_length=MAX_PER_GATEWAY)]
    versions: GatewayVersions
    capacity: GatewayCapacity

    @property
    def serials(self) -> set[str]:
        """Every card that the report names."""
        return {*self.draining_serials, *self.card_faults}
