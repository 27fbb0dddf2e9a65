"""The native dataplane (dataplane/core/python/module.cpp).

Methods are thread-safe unless they say otherwise. Those that block release the GIL, and belong on a thread
other than the event loop's. The others only read or set shared state.
"""

from typing import Literal

# Upper bounds of the latency buckets, in seconds.
LATENCY_BOUNDS: list[float]
# The monotonic entries of `Dataplane.counters`. The others are gauges.
COUNTER_NAMES: list[str]
# The version of the protocol between clients and the gateway.
# Descriptions of the per-card metrics by name (dataplane/core/card/card_metrics.hpp).
CARD_METRIC_HELP: dict[str, str]
# The storage backends in this build.
BACKENDS: list[str]

def load_rdma_libraries() -> None:
    """Load the host's libibverbs and librdmacm.

    Raises:
        RuntimeError: One of them cannot be loaded. The message names the fix.
    """

class ListenError(OSError):
    """Binding a socket failed. The message names the address and the fix."""

class PathView:
    """PathStatus in protos/akv/v1/dataplane.proto."""

    @property
    def address(self) -> str: ...
    @property
    def state(self) -> str: ...
    @property
    def in_use(self) -> bool: ...
    @property
    def fault(self) -> str: ...
    @property
    def last_error(self) -> str: ...
    @property
    def reconnects(self) -> int: ...
    @property
    def read_bytes(self) -> int: ...
    @property
    def written_bytes(self) -> int: ...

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
    def local_reads(self) -> str:
        """CardStatus.local_reads in protos/akv/v1/dataplane.proto."""
    @property
    def path(self) -> str: ...
    @property
    def paths(self) -> list[PathView]: ...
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
    """One operation's LatencyHistogram in protos/akv/v1/dataplane.proto, counted since the start."""

    @property
    def operation(self) -> str: ...
    @property
    def counts(self) -> list[int]:
        """Requests per bucket of LATENCY_BOUNDS, followed by the slower ones."""
    @property
    def sum_seconds(self) -> float: ...

class CardPath:
    """The message of this name in protos/akv/v1/plan.proto."""

    def __init__(
        self, transport: str, traddr: str, trsvcid: str, insecure_skip_verify: bool = False
    ) -> None: ...

class CardSpec:
    """CardTarget in protos/akv/v1/plan.proto."""

    def __init__(self, serial: str, nqn: str, uuid: str, paths: list[CardPath]) -> None: ...

class SlotAssignment:
    """The message of this name in protos/akv/v1/plan.proto."""

    def __init__(self, slot: int, routable: bool, card: CardSpec, draining: bool) -> None: ...

class NamespacePolicy:
    """The settings of one namespace.

    Args:
        encrypt: Encrypt and authenticate its values with its secret.
        max_write_rate: Bytes per second, or 0 for no limit.
        max_write_burst: Bytes of unused rate that it can save up.
    """

    def __init__(self, encrypt: bool, max_write_rate: int, max_write_burst: int) -> None: ...

class NamespaceStatus:
    """Snapshot of a namespace that has a session."""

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
    """The policies and generations of all namespaces (docs/design/clears.md).

    A namespace uses the cluster's shared generation, hashed with a nonce while a clear on this gateway is
    pending.
    """

    def configure(self, policies: dict[str, NamespacePolicy]) -> None:
        """Set the policies by namespace name. Call it before `Dataplane.start`."""
    def generation(self, name: str) -> str:
        """Return the generation in use, which includes any pending clear: 32 hex digits, or empty."""
    def pending_clears(self) -> tuple[int, dict[str, str]]:
        """List the clears that the shared generations do not include yet.

        Returns:
            The number of the latest clear, for `set_saved`, and the nonce of each pending one by namespace.
        """
    def add_pending_clears(self, nonces: dict[str, str]) -> None:
        """Make clears pending, given their nonces by namespace. A namespace that has one keeps it."""
    def set_saved(self, number: int) -> None:
        """Declare that the clears up to `number` would survive a crash. Their clients then get a reply."""
    def set_shared(
        self, default_generation: str, generations: dict[str, str], included: dict[str, str]
    ) -> None:
        """Replace the shared generations.

        Args:
            default_generation: For the namespaces that are not in `generations`.
            generations: By namespace name.
            included: The nonces of the clears that these include, by namespace. Those are no longer pending,
                and neither is a clear whose private generation has become the shared one.
        """
    def status(self) -> list[NamespaceStatus]:
        """Return the namespaces that have a session."""
    @property
    def clear_fd(self) -> int:
        """A non-blocking eventfd that each client's clear signals. The table owns it."""

class IncompatibleClient:
    """A client that was refused for its release or wire version."""

    @property
    def namespace(self) -> str: ...
    @property
    def reason(self) -> str: ...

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
        """Start the worker threads and accept clients.

        Raises:
            RuntimeError: A thread cannot be created or pinned to its core.
        """

    def apply_plan(
        self, *, cluster_uuid: str, sequence: int, num_dbs: int, fingerprint: str, slots: list[SlotAssignment]
    ) -> bool:
        """Switch all workers to a validated plan, and block for up to 1.5 s until they have confirmed it.

        The arguments are the fields of Plan in protos/akv/v1/plan.proto. Cards connect in the background.

        Returns:
            False if the plan was already in use.

        Raises:
            ValueError: The fingerprint does not match. Nothing changed.
            RuntimeError: A worker did not respond in time. Workers may disagree until a later call succeeds.
        """

    @property
    def namespaces(self) -> NamespaceTable: ...
    def status(self) -> list[CardView]:
        """Return the cards of the plan, or none before the first. It blocks while a plan is being applied."""
    def counters(self) -> dict[str, int]:
        """Return the gateway's counters and gauges by name (docs/reference/protocol.md, STATS)."""
    def latency(self) -> list[LatencySnapshot]: ...
    def namespace_metrics(self) -> dict[bytes, tuple[dict[str, int], list[int]]]:
        """Return the metrics of the first 64 namespaces. Later ones are summed under `__other__`.

        Returns:
            By name, its counters and its lookups per bucket, like `LatencySnapshot.counts`. Names are bytes
            because a client may send any.
        """

    def incompatible_clients(self) -> list[IncompatibleClient]:
        """Clients refused for their protocol version in the last minute: one each of up to 8 namespaces."""

    def set_dhchap_secret(self, secret: str) -> None:
        """Replace the DH-HMAC-CHAP secret for new connections to cards."""

    def set_secrets(self, secrets: dict[str, bytes]) -> None:
        """Replace the namespace secrets and end the sessions whose secret was changed or removed.

        It blocks for up to 1.5 s.

        Args:
            secrets: 32 bytes by namespace name.

        Raises:
            ValueError: A secret has another length. Nothing changed.
            RuntimeError: A worker did not respond in time.
        """

    def erase_some(self, serial: str) -> int:
        """Delete some of a card's keys and return their number. If there are none, put it into service.

        It blocks until the card has answered.

        Raises:
            RuntimeError: The card is not connected, or a command failed.
        """

    def heartbeat(self) -> float:
        """Check that the workers respond, without blocking. Call it from one thread only.

        Returns:
            The seconds for which a worker has left the previous heartbeat unanswered. If all have answered,
            it sends the next one and returns 0.
        """

    def stop(self, timeout_ms: int) -> bool:
        """Close the listeners and sessions, disconnect the cards, and block until the workers have ended.

        Args:
            timeout_ms: The time that requests in flight get to finish. Disconnecting can take longer.

        Returns:
            False if a card may still access buffers, or a worker did not respond.
        """

def read_dhchap_secret(path: str) -> str:
    """Return a file's DHHC-1 secret.

    Raises:
        ValueError: The file is unreadable or open to other users, or the secret is malformed.
    """

def capture_events() -> int:
    """Queue native log events for `take_events`, from now on.

    Returns:
        A descriptor that is readable while any are queued. Every call returns the same one; do not close it.
    """

def take_events() -> list[
    tuple[Literal["debug", "info", "warning", "error"], str, dict[str, bool | int | float | str]]
]:
    """Remove the queued events, without blocking. Call `capture_events` first.

    Returns:
        The level, name and fields of each, oldest first.
    """
