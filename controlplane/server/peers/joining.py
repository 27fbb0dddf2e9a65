"""Decides which saved clears a starting server may pass on to the peers.

Earlier clears would empty their namespaces on every peer, so a server gives up those that it made alone, in a
cluster or in another group. Its cards may still hold the cleared blocks, so the server also replaces their
*epoch*. A card serves none of its blocks under another epoch.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.model.namespace_names import name_text
from controlplane.server.peers.discovery import ADDRESSES_FILE, MET_PEERS_FILE, PeerSettings
from dataplane.saved_generations import GenerationsFile, PeerGroup, SavedGenerations

log = get_logger("peers")

# This marker exists once the cards have served a cluster, whose clears only the cluster's gateways know.
SERVED_CLUSTER_FILE = "has_served_cluster"
_MAX_NAMED = 8
PRUNE_ADVICE = "stop all peers, and run `akv namespace prune` on each, which empties their caches"
_REPEAT_ADVICE = (
    "the peers may hold equal blocks; to remove those, repeat the clear with `akv namespace clear`"
)


@dataclass(frozen=True, slots=True)
class GivenUpClears:
    """The clears that a starting server gave up. Giving up a clear empties the server's cards.

    Attributes:
        namespaces: The cleared namespaces, as far as they are known.
        were_damaged: The saved clears were damaged, or `akv namespace prune` has deleted them.
    """

    namespaces: Sequence[str]
    were_damaged: bool = False

    @property
    def text(self) -> str:
        if self.were_damaged:
            return "this server emptied its cards, because its saved clears were damaged or pruned"
        if not self.namespaces:
            return "this server emptied its cards, because they may hold blocks that a cluster has cleared"
        return (
            f"this server emptied its cards, because it had cleared {self._names} without its present peers"
        )

    @property
    def remedy(self) -> str:
        if self.were_damaged:
            return f"unless you have pruned every server, {_REPEAT_ADVICE}"
        return _REPEAT_ADVICE

    @property
    def obstacle(self) -> str:
        """A clause that says why the server's blocks cannot be shared with the peers."""
        cleared = f"this server's clears of {self._names}" if self.namespaces else "this server's clears"
        return f"the peers of --peers do not know {cleared}"

    @property
    def _names(self) -> str:
        names = ", ".join(map(name_text, self.namespaces[:_MAX_NAMED]))
        if len(self.namespaces) > _MAX_NAMED:
            names += f" and {len(self.namespaces) - _MAX_NAMED} more"
        return names


class StartingClears:
    """Adapts the saved clears to the server's peers, or to their absence. Nothing changes until `save`.

    Args:
        saved: The clears to start from, if they are not those in `state_dir`.

    Attributes:
        given_up: The clears that the server gives up at this start, or None.
        are_damaged: The clears were damaged since the server's last start.
    """

    def __init__(
        self,
        state_dir: Path,
        peers: PeerSettings | None,
        *,
        in_cluster: bool = False,
        saved: SavedGenerations | None = None,
    ) -> None:
        self._file = GenerationsFile(state_dir)
        self._met_peers = state_dir / MET_PEERS_FILE
        self._served_cluster = state_dir / SERVED_CLUSTER_FILE
        self._in_cluster = in_cluster
        self._addresses = state_dir / ADDRESSES_FILE
        in_file, is_unreadable = self._file.read()
        self._saved = saved or in_file
        # A start with peers replaces lost clears, so a server that is still sharing has lost them since.
        is_sharing = in_file.group is not None and in_file.group.left_with is None
        self.are_damaged = in_file.lost is not None and (is_unreadable or is_sharing)
        self._obsolete: list[Path] = []
        self.given_up: GivenUpClears | None = None
        self._state = self._join(peers) if peers else _leave(self._saved)

    @property
    def epoch(self) -> int:
        return self._state.card_epoch

    @property
    def card_options(self) -> list[str]:
        """The options with which a card serves nothing if it may hold blocks whose clear is gone."""
        options = [f"--epoch={self.epoch}"]
        if not self._in_cluster:  # A cluster keeps its clears in etcd, where they outlive the host's files.
            options.append(f"--watermark-file={self._file.watermark}")
        return options

    def save(self) -> None:
        """Save the changes, before the cards and the dataplane start.

        The clears and the cards' epoch change in one write, so no crash can leave cleared blocks readable.

        Raises:
            OSError: A file cannot be written.
        """
        if self._state != self._saved:
            self._file.write(self._state)
        for marker in self._obsolete:
            marker.unlink(missing_ok=True)
        if self._in_cluster and not self._served_cluster.exists():
            write_atomically(self._served_cluster, "", 0o600)
        if self.given_up:
            log.warning("Clears given up", reason=self.given_up.text, fix=self.given_up.remedy)

    def _join(self, peers: PeerSettings) -> SavedGenerations:
        saved = self._saved
        group = peers.group
        kept = {}
        own = saved.own
        if saved.version == 1 and self._had_peer_among(group):
            # Version 1 shared all of its clears, and recorded neither its group nor who had made a clear.
            kept = saved.clears
            own = frozenset()
        elif saved.group and self._is_same_group(saved.group, group):
            kept = saved.clears if saved.group.left_with is None else saved.group.left_with
        else:
            self._obsolete.append(self._met_peers)
        self._obsolete.append(self._served_cluster)
        private = {name for name, _ in saved.clears.items() ^ kept.items()} | saved.namespaces.keys()
        if private or saved.lost or saved.default_generation or self._served_cluster.exists():
            self.given_up = GivenUpClears(sorted(private), were_damaged=saved.lost is not None)
        return SavedGenerations(
            clears=kept,
            own=own & kept.keys(),
            group=group,
            card_epoch=secrets.randbits(63) if self.given_up else saved.card_epoch,
        )

    def _had_peer_among(self, group: PeerGroup) -> bool:
        try:
            return not group.names.isdisjoint(json.loads(self._addresses.read_bytes()))
        except (OSError, ValueError, TypeError):
            return False

    def _is_same_group(self, before: PeerGroup, now: PeerGroup) -> bool:
        """Return True if `now` is still the server's group. Either the secret or the names may change.

        The comparison is with the settings under which a peer last answered, so that a move to another group
        is also recognised if it takes two restarts.
        """
        try:
            met = PeerGroup.model_validate_json(self._met_peers.read_bytes())
        except (OSError, ValueError):
            return now.secret_id == before.secret_id and now.names <= before.names
        return now.secret_id == met.secret_id or now.names <= met.names


def _leave(saved: SavedGenerations) -> SavedGenerations:
    if saved.group is None or saved.group.left_with is not None:
        return saved
    group = saved.group.model_copy(update={"left_with": saved.clears})
    return saved.model_copy(update={"group": group})
