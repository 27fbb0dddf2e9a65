"""The names of all alarms. `make docs` copies each docstring to docs/reference/alarms.md."""

from enum import StrEnum


class ServerAlarm(StrEnum):
    """These alarms come from `akv serve`."""

    NO_CARDS = "no-cards"
    """No card is in service, so the server caches nothing."""
    GATEWAY_DOWN = "gateway-down"
    """The server is restarting its dataplane or its control loop."""
    STARTING = "starting"
    """The server or its gateway is starting. The alarm ends when every process serves or has failed."""
    CLUSTER_STALE = "cluster-stale"
    """The gateway cannot read the cluster's records, or reach the cluster's leader. The gateway keeps using
    the known cards, but no card joins or returns to service. See docs/cluster/gateways.md#troubleshoot."""
    SOCKET_MISSING = "socket-missing"
    """The gateway's socket was moved or deleted, so no new engine can connect."""
    THREAD_LIMIT = "thread-limit"
    """The server can start no thread or process. It keeps serving, but cannot restart a card or the
    gateway, clear a namespace or report the cards' sizes. Reads may fall back to TCP."""
    RELOAD_FAILED = "reload-failed"
    """The server has refused its new settings, and its next start would fail."""
    CHANGE_UNCONFIRMED = "change-unconfirmed"
    """The server has started without a change that would discard blocks, or has found the data of a later
    release. See docs/guide/storage.md#confirm-a-change."""
    UNEXPIRED_DRIVE = "unexpired-drive"
    """The server has a maximum age, but no running card erases the blocks on an earlier, dropped or failed
    drive."""


class CardAlarm(StrEnum):
    """These alarms come from `akv serve` or from a cluster."""

    SICK = "card-sick"
    """The card has stopped, one of its drives has failed, or the other hosts cannot reach the card."""
    UNKNOWN = "card-unknown"
    """The cluster cannot tell the card's health. See docs/cluster/operate.md#read-a-cards-health."""
    UNREACHABLE = "card-unreachable"
    """A gateway cannot use the card, although the card may report that it is healthy. The alarm names one of
    the card faults below."""
    SLOW = "card-slow"
    """The card's commands are overdue, so gateways place no new dialogs on the card."""
    SATURATED = "card-saturated"
    """Engines request more throughput than the card delivers."""
    WEAR = "card-wear"
    """In the last 24 hours, the card wrote more than its drives are rated for. Writes that filled empty space
    do not count, and neither does a burst of less than an hour. See docs/guide/storage.md#limit-the-wear."""
    WITHOUT_SLOT = "card-without-slot"
    """The card is idle, because the cluster or the peers have more cards than their limit."""
    DRIVE_FULL = "drive-full"
    """The volume or the quota is full. The card serves its blocks, but stores none."""
    DRIVE_SLOW = "drive-slow"
    """The drive has less than a quarter of the throughput of the card's other drives, and stays in use."""
    DRIVE_UNUSED = "drive-unused"
    """The card runs without one of its drives. See docs/guide/storage.md#when-a-drive-fails."""
    ERASE_OVERDUE = "erase-overdue"
    """The card cannot erase its expired blocks. The alarm is critical once a block has outlived the maximum
    age. A cluster reads its cards every five minutes, and for `akv status`."""
    VALUE_TOO_LARGE = "value-too-large"
    """A gateway has refused a value above its `max_value_size`, or above half of a card, so the value never
    hits. The alarm ends within ten minutes of the last such value, or when the gateway restarts."""
    INCOMPATIBLE_VERSION = "incompatible-version"
    """Two programs refuse each other's release. See docs/reference/compatibility.md#the-rule."""


class PeerAlarm(StrEnum):
    """These alarms come from `akv serve --peers`. See docs/guide/peers.md."""

    DOWN = "peer-down"
    """No server answers at a peer's address."""
    UNRESOLVED = "peer-unresolved"
    """A name in `--peers` does not resolve. The name keeps its previous addresses."""
    UNLISTED = "peer-unlisted"
    """One server's `--peers` omits the other server, so blocks are shared in only one direction."""
    INVALID = "peer-invalid"
    """The peer has the secret, but its answers are malformed and are ignored."""
    INCOMPATIBLE = "peer-incompatible"
    """The peer's release is not adjacent to this server's. See docs/reference/compatibility.md#the-rule."""
    SLOW = "peer-slow"
    """Reads from the peer are slow, or most lookups wait more than 25 ms for the peer."""
    WRONG_SECRET = "wrong-secret"  # noqa: S105 - no password
    """The peer has another secret. Only a byte order mark and surrounding whitespace may differ."""
    DUPLICATE_SERIAL = "duplicate-serial"
    """One server's drives or directory are a copy of another server's."""
    CLEARS_REFUSED = "clears-refused"
    """The peer offers too many clears of namespaces, or its clock is a century ahead."""
    CLEARS_LOST = "clears-lost"
    """The server's record of its clears was damaged while the server ran."""


class ClusterAlarm(StrEnum):
    """These alarms come from the cluster service."""

    NO_QUORUM = "no-quorum"
    """etcd has no quorum. Most commands fail, but `alarms`, `doctor` and `get_members` work. See
    docs/cluster/recover.md#recover-from-a-lost-quorum."""
    NO_LEADER = "no-leader"
    """No host updates the cards' health. Listings print `STALE`, and show the last known health."""
    ALARMS_UNAVAILABLE = "alarms-unavailable"
    """The host did not return its list of alarms."""
    ETCD_NOSPACE = "etcd-nospace"
    """etcd has reached its quota, and rejects writes. See docs/cluster/recover.md#free-space-in-etcd."""
    ETCD_CORRUPT = "etcd-corrupt"
    """One member's data differs from the other members'. See
    docs/cluster/recover.md#replace-an-etcd-member."""
    INVALID_RECORD = "invalid-record"
    """A record in etcd cannot be read."""
    MEMBER_DOWN = "member-down"
    """A host's etcd member does not respond, or has no Raft leader."""
    MEMBER_MISSING = "member-missing"
    """An enabled host has no etcd member."""
    MEMBERSHIP_BLOCKED = "membership-blocked"
    """The leader cannot make a needed change to etcd's membership."""
    SERVICE_UNREACHABLE = "service-unreachable"
    """A host's etcd member responds, but its `awide-cluster` does not."""
    PEER_UNREACHABLE = "peer-unreachable"
    """One host cannot connect to another host's etcd. See docs/cluster/recover.md#open-the-etcd-peer-port."""
    PEER_TLS_FAILED = "peer-tls-failed"
    """One host's etcd rejects another host's certificate, usually because a clock is wrong."""
    CLOCK_WRONG = "clock-wrong"
    """A host's clock is so wrong that the cluster's certificates are not valid there."""
    IDENTITY_CONFLICT = "identity-conflict"
    """Two cards, hosts or agents claim the same identity. See
    docs/cluster/recover.md#resolve-an-identity-conflict."""
    CERTIFICATE_EXPIRING = "certificate-expiring"
    """A certificate's renewal is overdue. See docs/cluster/recover.md#renew-a-certificate."""
    CERTIFICATE_EXPIRED = "certificate-expired"
    """A certificate has expired. See docs/cluster/recover.md#renew-a-certificate."""
    CARD_MISSING = "card-missing"
    """The card is registered, but no enabled host lists it. A gateway's `akv serve` also has this alarm. See
    docs/cluster/operate.md#retire-a-card."""
    CARD_CLI_FAILED = "card-cli-failed"
    """A host cannot list its cards. The registered cards keep their last known state."""
    DRAIN_WITHOUT_STOP = "drain-without-stop"
    """A host was drained, but has not restarted. The drain expires 10 minutes after its `--seconds`."""
    HEALTH_FLAPPING = "health-flapping"
    """The card keeps failing, and returns to service only after up to 10 healthy cycles."""
    PACKET_LOSS_UNCONFIRMED = "packet-loss-unconfirmed"
    """A host loses pings to a card, but too few other hosts confirm the loss."""
    METRICS_UNAVAILABLE = "metrics-unavailable"
    """The leader gets no current metrics from its Prometheus, so the cards' health is unknown."""
    WITNESS_UNREACHABLE = "witness-unreachable"
    """The exporter of a witness does not answer."""
    REPORTS_REFUSED = "reports-refused"
    """Too many gateways share one certificate, so the statistics omit some of those gateways."""
    CLEAR_QUOTA = "clear-quota"
    """The gateways of one certificate have cleared too many namespaces. See
    docs/guide/tenants.md#clear-a-tenant-or-a-namespace."""
    FABRIC_LINKS = "fabric-links"
    """A link of an InfiniBand fabric is lost, or has slowed down. See docs/fleet.md#test-the-fabrics."""
