"""The native dataplane (dataplane/core/python/module.cpp).

Methods are thread-safe unless their docstring says otherwise. Blocking methods release the GIL, and must not
be called on the event loop's thread. All other methods only read or set shared state.
"""

from typing import Literal

# Upper bounds of the latency buckets, in seconds.
LATENCY_BOUNDS: list[float]
# The keys of `Dataplane.counters` whose values never decrease. All other keys are gauges.
COUNTER_NAMES: list[str]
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
    def protection(self) -> str: ...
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
        """True if the card is live and the plan marks its slot as routable."""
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
        """True while `start_clean` keeps the card out of service, until `Dataplane.erase_some` returns 0."""
    @property
    def metrics(self) -> dict[str, int]:
        """The values of the metrics in CARD_METRIC_HELP. A metric whose value is unknown is omitted."""
    @property
    def lookup_latency(self) -> list[int]:
        """The number of NVMe Exist commands in each latency bucket, as in `LatencySnapshot.counts`."""

class LatencySnapshot:
    """One operation's LatencyHistogram in protos/akv/v1/dataplane.proto, counted since the start."""

    @property
    def operation(self) -> str: ...
    @property
    def counts(self) -> list[int]:
        """Requests per bucket of LATENCY_BOUNDS. One more entry counts the requests above the last bound."""
    @property
    def sum_seconds(self) -> float: ...

class CardPath:
    """CardPath in protos/akv/v1/plan.proto."""

    def __init__(
        self, transport: str, traddr: str, trsvcid: str, insecure_skip_verify: bool = False
    ) -> None: ...

class CardSpec:
    """CardTarget in protos/akv/v1/plan.proto."""

    def __init__(self, serial: str, nqn: str, uuid: str, paths: list[CardPath]) -> None: ...

class SlotAssignment:
    """SlotAssignment in protos/akv/v1/plan.proto."""

    def __init__(self, slot: int, routable: bool, card: CardSpec, draining: bool) -> None: ...

class NamespacePolicy:
    """The settings of one namespace.

    Args:
        encrypt: Encrypt and authenticate the stored values with the namespace's secret.
        max_write_rate: Bytes per second, or 0 for no limit.
        max_write_burst: The maximum unused write allowance that the namespace can accumulate, in bytes.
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
        """Maps the body of an ANNOUNCE frame to the number of sessions that last announced that body."""

class NamespaceTable:
    """The policies and generations of all namespaces (docs/internals/architecture.md#clears).

    A namespace normally uses the generation that all gateways of the cluster share. A client's clear is
    pending until the shared generation includes it. Meanwhile, the namespace uses a private generation: the
    hash of the shared generation and the clear's nonce.
    """

    def configure(self, policies: dict[str, NamespacePolicy]) -> None:
        """Set the policies by namespace name. Call it before `Dataplane.start`."""
    def generation(self, name: str) -> str:
        """Return the generation in use, which includes any pending clear: 32 hex digits, or empty."""
    def clear(self, name: str) -> int | None:
        """Clear a namespace or a tenant. Return the clear's sequence number, or None if there is no room."""
    def pending_clears(self) -> tuple[int, dict[str, str]]:
        """List the clears that the shared generations do not include yet.

        Returns:
            The sequence number of the latest clear, to pass to `set_saved`, and the nonce of each pending
            clear by namespace name.
        """
    def add_pending_clears(self, nonces: dict[str, str]) -> None:
        """Add pending clears, given as nonces by namespace name. An existing pending clear is kept."""
    def replace_pending_clears(self, expected: dict[str, str], nonces: dict[str, str]) -> None:
        """Add pending clears like `add_pending_clears`, and also replace those that equal `expected`."""
    def set_adopted_clears(self, namespaces: int, tenants: int = 0) -> None:
        """Exempt this many pending clears, which peers have made, from the limits on the clients' clears."""
    def set_saved(self, number: int) -> None:
        """Mark the clears up to sequence number `number` as saved, so that their clients get a reply."""
    def set_shared(
        self, default_generation: str, generations: dict[str, str], included: dict[str, str]
    ) -> None:
        """Replace the shared generations.

        Args:
            default_generation: The generation of every namespace that is not in `generations`.
            generations: The generations by namespace name.
            included: The nonces, by namespace name, of the clears that the new generations include. These
                clears stop being pending. A clear also stops being pending if its private generation equals
                the new shared generation.
        """
    def set_histories(self, histories: dict[str, str]) -> None:
        """Replace the replies to a STATS request for a namespace's history, by namespace."""
    def take_departed(self) -> list[tuple[str, bytes]]:
        """Return the namespace and the announcement of each session that has closed since the last call."""
    def status(self) -> list[NamespaceStatus]:
        """Return the namespaces that have a session."""
    def take_opened(self) -> set[str]:
        """Return the namespaces in which a session has opened since the previous call."""
    @property
    def change_fd(self) -> int:
        """A non-blocking eventfd that signals a new session, generation or secret. Do not close it."""
    @property
    def clear_fd(self) -> int:
        """A non-blocking eventfd that is signalled when a client clears a namespace. Do not close it."""

class IncompatibleClient:
    """A client that was refused because its release or wire protocol version is incompatible."""

    @property
    def namespace(self) -> str: ...
    @property
    def reason(self) -> str: ...

class OversizedValue:
    """A value that was not stored because of its size. See the protobuf message of the same name."""

    @property
    def namespace(self) -> str: ...
    @property
    def value_bytes(self) -> int: ...
    @property
    def max_value_size(self) -> int: ...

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
        """Return the cards of the current plan, if any. Blocks while a plan is being applied."""
    def counters(self) -> dict[str, int]:
        """Return the gateway's counters and gauges by name (docs/internals/protocol.md, STATS)."""
    def latency(self) -> list[LatencySnapshot]: ...
    def namespace_metrics(self) -> dict[bytes, tuple[dict[str, int], list[int]]]:
        """Return the metrics of the first 64 namespaces. Further namespaces are summed under `__other__`.

        Returns:
            For each namespace name, the counters and the number of lookups in each latency bucket, as in
            `LatencySnapshot.counts`. Names are bytes, because a client may send a name that is not UTF-8.
        """

    def delivered_bytes(self) -> dict[str, int]:
        """Return the bytes that clients received, by the serial of the card that returned them."""

    def incompatible_clients(self) -> list[IncompatibleClient]:
        """Return the clients refused as incompatible in the last minute: at most 8, one per namespace."""

    def oversized_value(self) -> OversizedValue | None:
        """Return the largest value that was recently refused, for ten minutes after the refusal."""

    def set_memory_tier_size(self, size: int, max_reserve: int) -> None:
        """Set the memory tier's capacity and the most of it that may be ready pages. Does not block.

        Call this about once a second, because it also starts a search for reclaimed pages.
        """

    @property
    def max_age(self) -> int:
        """The setting `max_age` in seconds, or 0 without a limit."""
    def memory_tier_oldest_age(self) -> float | None:
        """Return the age of the memory tier's oldest value in seconds, or None without values or a limit."""
    def start_memory_keeper(self) -> None:
        """Start the process that frees this process's memory after its exit. Call this once, before `start`.

        Raises:
            RuntimeError: A system call failed.
        """

    def set_dhchap_secret(self, secret: str) -> None:
        """Replace the DH-HMAC-CHAP secret for new connections to cards."""

    def names_with_secrets(self) -> set[str]:
        """Return the namespaces that have a secret."""
    def publish_namespaces(self, named: set[str], unnamed: set[str]) -> None:
        """Tell the software cards and the memory tier which blocks of these namespaces are still reachable.

        The cards also get the names in `named`. A card that connects later gets the latest call's content.
        """
    def set_secrets(self, secrets: dict[str, bytes]) -> None:
        """Replace the namespace secrets and close the sessions whose secret was changed or removed.

        The call blocks for up to 1.5 s.

        Args:
            secrets: The 32-byte secret of each namespace, by namespace name.

        Raises:
            ValueError: A secret is not 32 bytes long. Nothing changed.
            RuntimeError: A worker did not respond in time.
        """

    def erase_some(self, serial: str) -> int:
        """Delete a batch of a card's keys, and block until the card has responded.

        Returns:
            The number of deleted keys. If the number is 0, the card is empty and has been put into service.

        Raises:
            RuntimeError: The card is not connected, or a command failed.
        """

    def heartbeat(self) -> float:
        """Check that the workers respond, without blocking. Call it from one thread only.

        Returns:
            The seconds for which a worker has left the previous heartbeat unanswered. If all workers have
            answered, the call sends the next heartbeat and returns 0.
        """

    def close_sessions(self, timeout_ms: int) -> bool:
        """Close the listeners, and the sessions within `timeout_ms`. The workers keep writing the backlog.

        Returns:
            False if a worker did not respond.
        """

    def stop(self, timeout_ms: int) -> bool:
        """Close any sessions, discard the backlog, disconnect the cards, and wait for the workers' exit.

        Args:
            timeout_ms: The time that requests in flight get to finish. Disconnecting can take longer.

        Returns:
            False if a card may still access buffers, or a worker did not respond.
        """

def read_dhchap_secret(path: str) -> str:
    """Return a file's DHHC-1 secret.

    Raises:
        ValueError: The file is unreadable or accessible to other users, or the secret is malformed.
    """

def capture_events() -> int:
    """Queue native log events for `take_events`, from now on.

    Returns:
        A descriptor that is readable while events are queued. Every call returns the same descriptor, so do
        not close it.
    """

def take_events() -> list[
    tuple[Literal["debug", "info", "warning", "error"], str, dict[str, bool | int | float | str]]
]:
    """Remove and return the queued log events, without blocking. Call `capture_events` first.

    Returns:
        The level, name and fields of each event, oldest first.
    """
