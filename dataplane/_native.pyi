"""The native dataplane (dataplane/core/python/module.cpp)."""

from typing import Literal

# Upper bounds of the latency buckets, in seconds.
LATENCY_BOUNDS: list[float]
# The monotonic entries of `Dataplane.counters`. The others are gauges.
COUNTER_NAMES: list[str]
# The version of the protocol between clients and the gateway.
WIRE_VERSION: int
# Descriptions of the per-card metrics by name (dataplane/core/card/card_metrics.hpp).
CARD_METRIC_HELP: dict[str, str]
# The storage backends in this build.
BACKENDS: list[str]

def load_rdma_libraries() -> None:
    """Load the host's libibverbs and librdmacm, or raise a RuntimeError that names the fix."""

class ListenError(OSError):
    """Binding a socket failed. The message names the address and the fix."""

class CardView:
    """Snapshot of one card of the plan."""

    @property
    def serial(self) -> str: ...
    @property
    def slot(self) -> int: ...
    @property
    def state(self) -> str:
        """One of CardStatus.state in protos/akv/v1/dataplane.proto."""
    @property
    def fault(self) -> str:
        """CardStatus.fault in protos/akv/v1/dataplane.proto."""
    @property
    def active(self) -> bool:
        """Routable in the plan, and live."""
    @property
    def last_error(self) -> str: ...
    @property
    def path(self) -> str: ...
    @property
    def needs_erase(self) -> bool:
        """`start_clean` keeps the card out of service until `Dataplane.erase_some` returns 0."""
    @property
    def metrics(self) -> dict[str, int]:
        """The known values of the metrics in CARD_METRIC_HELP."""
    @property
    def lookup_latency(self) -> list[int]:
        """Exist commands per bucket, like `LatencySnapshot.counts`."""

class LatencySnapshot:
    @property
    def operation(self) -> str: ...
    @property
    def counts(self) -> list[int]:
        """Requests per bucket of LATENCY_BOUNDS, followed by the slower ones."""
    @property
    def sum_seconds(self) -> float: ...

class CardPath:
    def __init__(self, transport: str, traddr: str, trsvcid: str) -> None: ...

class CardSpec:
    def __init__(self, serial: str, nqn: str, uuid: str, paths: list[CardPath]) -> None: ...

class SlotAssignment:
    def __init__(self, slot: int, routable: bool, card: CardSpec, draining: bool) -> None: ...

class NamespacePolicy:
    def __init__(self, encrypt: bool, max_write_rate: int, max_write_burst: int) -> None: ...

class NamespaceStatus:
    @property
    def name(self) -> str: ...
    @property
    def generation(self) -> str: ...
    @property
    def sessions(self) -> int: ...
    @property
    def announcements(self) -> dict[bytes, int]:
        """The number of sessions by the body of their latest ANNOUNCE."""

class NamespaceTable:
    """See dataplane/core/gateway/session/namespaces.hpp."""

    def configure(self, policies: dict[str, NamespacePolicy]) -> None: ...
    def generation(self, name: str) -> str: ...
    def pending_clears(self) -> tuple[int, dict[str, str]]: ...
    def add_pending_clears(self, nonces: dict[str, str]) -> None: ...
    def set_saved(self, number: int) -> None: ...
    def set_shared(
        self, default_generation: str, generations: dict[str, str], included: dict[str, str]
    ) -> None: ...
    def status(self) -> list[NamespaceStatus]: ...
    @property
    def clear_fd(self) -> int: ...

class IncompatibleClient:
    @property
    def namespace(self) -> str: ...
    @property
    def version(self) -> int: ...

class Dataplane:
    """Listeners, workers and cards. Call `start` and `stop` once each."""

    def __init__(self, settings: dict[str, object]) -> None:
        """Bind the sockets.

        Args:
            settings: The values that `to_config` in module.cpp reads. Other keys are ignored.

        Raises:
            ListenError: The port or the socket path is unusable.
            KeyError: A setting is missing.
            ValueError: A setting is invalid.
        """

    def start(self) -> None:
        """Start the worker threads and accept clients. Raises RuntimeError or OSError."""

    def apply_plan(
        self, *, cluster_uuid: str, sequence: int, num_dbs: int, fingerprint: str, slots: list[SlotAssignment]
    ) -> bool:
        """Switch all workers to a validated plan.

        Returns:
            False if the plan was already in use.

        Raises:
            ValueError: The fingerprint does not match. Nothing changed.
            RuntimeError: A worker did not respond in time.
        """

    @property
    def namespaces(self) -> NamespaceTable: ...
    def status(self) -> list[CardView]: ...
    def counters(self) -> dict[str, int]: ...
    def latency(self) -> list[LatencySnapshot]: ...
    def namespace_metrics(self) -> dict[bytes, tuple[dict[str, int], list[int]]]:
        """Counters and lookup latency of the first 64 namespaces. Later ones are summed under `__other__`."""

    def incompatible_clients(self) -> list[IncompatibleClient]:
        """Clients refused for their protocol version in the last minute: one each of up to 8 namespaces."""

    def set_dhchap_secret(self, secret: str) -> None:
        """Replace the DH-HMAC-CHAP secret for new connections to cards."""

    def set_secrets(self, secrets: dict[str, bytes]) -> None:
        """Replace the namespace secrets and end the sessions whose secret was changed or removed.

        Raises:
            RuntimeError: A worker did not respond in time.
        """

    def erase_some(self, serial: str) -> int:
        """Delete some of a card's keys and return their number. If there are none, put it into service.

        Raises:
            RuntimeError: The card is not connected, or a command failed.
        """

    def heartbeat(self) -> float:
        """Return the seconds for which a worker has left a heartbeat unanswered, or send one and return 0."""

    def stop(self, timeout_ms: int) -> bool:
        """Drain outstanding requests and stop. Returns False if cards still held buffers."""

def read_dhchap_secret(path: str) -> str:
    """Return a file's DHHC-1 secret. Raises ValueError if it is malformed or open to other users."""

def capture_events() -> int:
    """Queue native log events for `take_events`. Returns a descriptor that is readable while any wait."""

def take_events() -> list[
    tuple[Literal["debug", "info", "warning", "error"], str, dict[str, bool | int | float | str]]
]:
    """All waiting events as (level, event name, fields), oldest first."""
