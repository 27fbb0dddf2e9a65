"""The reports in which gateways list the namespaces that they serve."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import AfterValidator, Field

from controlplane.model.fingerprints import MAX_PER_GATEWAY, Announcement, ModelUse
from controlplane.model.namespace_names import check_namespace_name
from controlplane.model.nvme import MAX_CARD_LIMIT
from controlplane.model.versions import GatewayVersions

# A gateway repeats its report at this interval, and the report expires after REPORT_TTL_SECONDS.
REPORT_SECONDS = 10
REPORT_TTL_SECONDS = 75
# Time within which a new leader receives a report from every gateway, even if a gateway must first fail over
# to another host.
REPORT_WARMUP_SECONDS = 2 * REPORT_SECONDS
# A report names only the first of a gateway's unencrypted paths, because a cluster may have thousands.
MAX_UNENCRYPTED_PATHS = 8
MAX_MODEL_USES = 32
# The upper bound of the gateway's setting `max_value_size`.
MAX_VALUE_SIZE = 2**30

# The names of the dataplane's `CardFault` values. Any other name becomes "other", so that a gateway cannot
# fill an alarm with arbitrary fault names.
CARD_FAULTS = frozenset((
    "slow", "command-errors", "corrupt-values", "wrong-length", "no-path", "path-removed",
    "unreachable", "hung", "reset", "closed", "refused", "connection-limit", "auth-failed", "terminated",
    "wrong-id", "wrong-digest", "protocol-error", "controller-fatal", "namespaces-changed", "wrong-serial",
    "no-kv-namespace", "too-few-queues", "local-error", "saturated", "incompatible-version", "tls-failed",
    "no-max-age",
))  # fmt: skip

NamespaceName = Annotated[str, AfterValidator(check_namespace_name)]
Generation = Annotated[str, Field(pattern="^([0-9a-f]{32})?$")]
_Serial = Annotated[str, Field(max_length=20)]
_Fault = Annotated[
    str,
    Field(pattern="^[a-z-]{1,32}$"),
    AfterValidator(lambda name: name if name in CARD_FAULTS else "other"),
]
_PathAddress = Annotated[str, Field(pattern="^[!-~]{1,100}$")]
_Serials = Annotated[tuple[_Serial, ...], Field(max_length=MAX_CARD_LIMIT)]
_Count = Annotated[int, Field(ge=0, lt=2**48)]


@dataclass(frozen=True, slots=True)
class GatewayCapacity:
    """A gateway's workers, cores and link rate. Mirrors the protobuf message `GatewayCapacity`."""

    workers: int
    cores: int
    host_cores: int
    link_bytes_per_second: Annotated[float, Field(ge=0, le=1e15)]
    saturated: bool


@dataclass(frozen=True, slots=True)
class MemoryTier:
    """The size and use of a gateway's memory tier. Mirrors the protobuf message `MemoryTier`."""

    size_bytes: int
    used_bytes: int
    backlog_bytes: int
    off_reason: Annotated[str, Field(pattern="^[ -~]{0,256}$")]
    max_age_seconds: int = 0
    oldest_block_seconds: Annotated[float, Field(ge=0, le=1e12)] | None = None


@dataclass(frozen=True, slots=True)
class OversizedValue:
    """The largest value that a gateway has recently refused. Mirrors the protobuf message of this name."""

    namespace: NamespaceName
    value_bytes: int
    max_value_size: int


@dataclass(frozen=True, slots=True)
class GatewayReport:
    """A gateway's validated report, kept in the leader's memory. See `ReportGatewayRequest`."""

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
    model_uses: Annotated[tuple[ModelUse, ...], Field(max_length=MAX_MODEL_USES)]
    versions: GatewayVersions
    capacity: GatewayCapacity
    memory_tier: MemoryTier | None
    unencrypted_paths: Annotated[tuple[_PathAddress, ...], Field(max_length=MAX_UNENCRYPTED_PATHS)]
    has_tenants: bool
    oversized_value: OversizedValue | None

    @property
    def serials(self) -> set[str]:
        """The serials of all cards that the report lists as draining or faulty."""
        return {*self.draining_serials, *self.card_faults}
