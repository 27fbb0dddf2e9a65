"""`member.json`: the identity of this host's etcd member and the addresses of its peers.

The file lives outside etcd's data directory so that it survives data loss, and is absent while the host is
not in a cluster. A checksum prevents a corrupt file from starting etcd under the wrong identity.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal

from controlplane.base.files import sync_path, write_atomically

FILE_NAME = "member.json"
VERSION = 2

Phase = Literal["creating", "restoring", "joining", "member", "fenced"]


class MembershipFileError(Exception):
    """member.json is unreadable, corrupt, or belongs to another host."""


@dataclass(frozen=True, slots=True)
class PeerHost:
    """Another host of the cluster: its name, cluster API (HOST:PORT) and etcd client URL."""

    host: str
    api: str
    client_url: str


@dataclass(frozen=True, slots=True)
class HostEpoch:
    """A host's announcement of its epoch, which identifies the latest recovery or restore it has seen."""

    cluster_uuid: str
    epoch: int
    sender: PeerHost


@dataclass(frozen=True, slots=True)
class Membership:
    """This host's membership in a cluster.

    Attributes:
        phase: `creating` until a new cluster's initial records are written, `restoring` until restored data
            is in service, `joining` until an added member first responds, then `member`. A host that detects
            that it missed a recovery is `fenced` until it has a new member.
        host: Name of the etcd member.
        peer_url: Peer URL under which the member is registered in etcd.
        initial_cluster: Value of etcd's --initial-cluster.
        member_id: etcd's member ID, or 0 if not yet known.
        etcd_cluster_id: etcd's cluster ID, or 0 if not yet known.
        peers: Hosts to contact if the member must be replaced.
        fresh: The data directory predates this membership and must be archived before etcd starts.
        epoch: The etcd revision at which the latest recovery or restore began, or 0. See `decision.fencing`.
    """

    phase: Phase
    host: str
    peer_url: str
    cluster_uuid: str
    cluster_name: str
    initial_cluster: str
    member_id: int = 0
    etcd_cluster_id: int = 0
    peers: tuple[PeerHost, ...] = ()
    fresh: bool = False
    epoch: int = 0

    @property
    def bootstrapping(self) -> bool:
        """True while this host sets up a new etcd cluster on its own."""
        return self.phase in {"creating", "restoring"}

    @property
    def announced_epoch(self) -> int:
        """The epoch to announce: 0 while bootstrapping, so an unfinished restore stops no peer's etcd."""
        return 0 if self.bootstrapping else self.epoch

    @property
    def has_run(self) -> bool:
        """True once the member has responded to a status probe."""
        return self.etcd_cluster_id != 0

    def with_ids(self, member_id: int, etcd_cluster_id: int) -> Membership:
        """Return a copy with the IDs that the running member reported."""
        phase: Phase = self.phase if self.bootstrapping else "member"
        return replace(self, phase=phase, member_id=member_id, etcd_cluster_id=etcd_cluster_id)


def _encode(membership: Membership) -> str:
    document = {"version": VERSION, **asdict(membership)}
    return json.dumps({**document, "checksum": _checksum(document)}, indent=1) + "\n"


def _decode(text: str) -> Membership:
    document = json.loads(text)
    if not isinstance(document, dict) or document.get("version") != VERSION:
        raise ValueError(f"expected a JSON object with version {VERSION}")
    if document.pop("checksum", None) != _checksum(document):
        raise ValueError("checksum mismatch")
    del document["version"]
    peers = tuple(PeerHost(**peer) for peer in document.pop("peers"))
    return Membership(**document, peers=peers)


def _checksum(document: dict[str, Any]) -> str:
    canonical = json.dumps(document, sort_keys=True, separators=(",", ":")).encode()
    return hashlib.blake2b(canonical, digest_size=16).hexdigest()


class MembershipFile:
    """Reads and writes member.json in a state directory."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / FILE_NAME

    def load(self) -> Membership | None:
        """Return the membership, or None if the host is not in a cluster.

        Raises:
            MembershipFileError: The file is unreadable or corrupt.
        """
        try:
            return _decode(self._path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, TypeError, KeyError) as error:
            raise MembershipFileError(
                f"{self._path} is invalid ({error}): restore it, or remove it and run clustercli add_node "
                "on this host, which archives its etcd data"
            ) from error

    def save(self, membership: Membership) -> None:
        """Replace the file atomically and durably. Raises OSError."""
        self._path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_atomically(self._path, _encode(membership), 0o600)

    def remove(self) -> None:
        """Delete the file, leaving the host outside any cluster."""
        self._path.unlink(missing_ok=True)
        if self._path.parent.exists():
            sync_path(self._path.parent)
