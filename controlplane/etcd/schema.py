"""Layout of keys in etcd.

Host names, devices and serials are percent-encoded, so that a `/` in a name cannot address another record.
"""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import quote, unquote_to_bytes

from controlplane.model.cards import RecordKind

# Every record that gateways must not read belongs under PRIVATE_PREFIX. Before 3.5.33, etcd lets a user watch
# from any readable key to the end of the key space, so this prefix must sort before all readable prefixes.
PRIVATE_PREFIX = b"/akv/"
CLUSTER_PREFIX = b"/cluster/"
TARGETS_PREFIX = b"/targets/"
CONFIG_KEY = b"/cluster/config"
REGISTRY_PREFIX = b"/cluster/cards/"
NAMESPACES_PREFIX = b"/cluster/namespaces/"
GENERATIONS_KEY = b"/cluster/generations"
LEADER_KEY = PRIVATE_PREFIX + b"leader"
FLEET_PREFIX = PRIVATE_PREFIX + b"fleet/"
FLEET_ENGINES_KEY = FLEET_PREFIX + b"engines"

_TARGET_KINDS: dict[str, RecordKind] = {"cards": "card", "health": "health"}


@dataclass(frozen=True, slots=True)
class RecordKey:
    """A parsed key. `host` is empty for config and registry records; `name` is a device or serial."""

    kind: RecordKind
    host: str = ""
    name: str = ""

    def __str__(self) -> str:
        return " ".join(part for part in (self.kind, self.host, self.name) if part)


def registry_key(serial: str) -> bytes:
    """`/cluster/cards/<serial>`."""
    return REGISTRY_PREFIX + _encode_component(serial, "serial")


def namespace_key(name: str) -> bytes:
    """`/cluster/namespaces/<name>`."""
    return NAMESPACES_PREFIX + _encode_component(name, "namespace")


def node_key(host: str) -> bytes:
    """`/targets/<host>/node`."""
    return host_prefix(host) + b"node"


def card_key(host: str, device: str) -> bytes:
    """`/targets/<host>/cards/<device>`."""
    return host_prefix(host) + b"cards/" + _encode_component(device, "device")


def health_key(host: str, device: str) -> bytes:
    """`/targets/<host>/health/<device>`."""
    return health_prefix(host) + _encode_component(device, "device")


def health_prefix(host: str) -> bytes:
    """`/targets/<host>/health/`."""
    return host_prefix(host) + b"health/"


def host_prefix(host: str) -> bytes:
    """`/targets/<host>/`."""
    return TARGETS_PREFIX + _encode_component(host, "host") + b"/"


def fleet_model_key(name: str) -> bytes:
    """`/akv/fleet/models/<name>`."""
    return FLEET_PREFIX + b"models/" + _encode_component(name, "model")


def fleet_assignment_key(replica: str) -> bytes:
    """`/akv/fleet/assignments/<replica>`."""
    return FLEET_PREFIX + b"assignments/" + _encode_component(replica, "replica")


def fleet_node_key(node: str) -> bytes:
    """`/akv/fleet/nodes/<node>`."""
    return FLEET_PREFIX + b"nodes/" + _encode_component(node, "node")


def fleet_node_exclusions_key(replica: str) -> bytes:
    """`/akv/fleet/node_exclusions/<replica>`."""
    return FLEET_PREFIX + b"node_exclusions/" + _encode_component(replica, "replica")


def fleet_fabric_key(name: str) -> bytes:
    """`/akv/fleet/fabrics/<name>`."""
    return FLEET_PREFIX + b"fabrics/" + _encode_component(name, "fabric")


def parse_fleet_key(key: bytes) -> tuple[str, str] | None:
    """Split a fleet key into kind and name. Returns None for any other key."""
    if key == FLEET_ENGINES_KEY:
        return "engines", ""
    parts = key.removeprefix(FLEET_PREFIX).split(b"/")
    if not key.startswith(FLEET_PREFIX) or len(parts) != 2 or not parts[1]:
        return None
    kind = parts[0].decode("utf-8", "replace")
    return (
        (kind, _decode_component(parts[1]))
        if kind in {"models", "assignments", "nodes", "node_exclusions", "fabrics"}
        else None
    )


def parse_key(key: bytes) -> RecordKey | None:
    """Parse the key of a snapshot record. Returns None for any other key."""
    if key in {CONFIG_KEY, GENERATIONS_KEY}:
        return RecordKey("config" if key == CONFIG_KEY else "generations")
    parts = key.split(b"/")
    if key.startswith((REGISTRY_PREFIX, NAMESPACES_PREFIX)) and len(parts) == 4 and parts[3]:
        kind: RecordKind = "registry" if key.startswith(REGISTRY_PREFIX) else "namespace"
        return RecordKey(kind, "", _decode_component(parts[3]))
    if not key.startswith(TARGETS_PREFIX):
        return None
    match [_decode_component(part) for part in parts[2:]]:
        case [host, "node"] if host:
            return RecordKey("node", host)
        case [host, ("cards" | "health") as folder, device] if host and device:
            return RecordKey(_TARGET_KINDS[folder], host, device)
    return None


def _encode_component(name: str, label: str) -> bytes:
    if not name:
        raise ValueError(f"a record can't have an empty {label}")
    return quote(name, safe="").encode("ascii")


def _decode_component(component: bytes) -> str:
    return unquote_to_bytes(component).decode("utf-8", "backslashreplace")
