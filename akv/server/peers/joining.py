"""Keeps the clears that a server made without its peers from reaching them (docs/design/clears.md)."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from akv.server.peers.discovery import MET_PEERS_FILE, PeerSettings
from controlplane.base.logging import get_logger
from dataplane.saved_generations import GenerationsFile, PeerGroup, SavedGenerations

log = get_logger("peers")

_MAX_NAMED = 8
REPEAT_ADVICE = (
    "the peers may hold equal blocks; to remove those, repeat the clear with `akv namespace clear`"
)


@dataclass(frozen=True, slots=True)
class GivenUpClears:
    """The clears that a server gave up at its start, for which it emptied its cards.

    Attributes:
        namespaces: The cleared namespaces, as far as they are known.
        were_damaged: The saved clears were damaged.
    """

    namespaces: Sequence[str]
    were_damaged: bool = False

    @property
    def text(self) -> str:
        if self.were_damaged:
            return "this server emptied its cards, because its saved clears were damaged"
        names = ", ".join(self.namespaces[:_MAX_NAMED]) or "namespaces"
        if len(self.namespaces) > _MAX_NAMED:
            names += f" and {len(self.namespaces) - _MAX_NAMED} more"
        return f"this server emptied its cards, because it had cleared {names} without its present peers"


def prepare_clears(state_dir: Path, peers: PeerSettings | None) -> tuple[int, GivenUpClears | None]:
    """Adapt the saved clears to the server's peers, or to their absence. The dataplane must not be running.

    The clears and the cards' epoch change in one write, so no crash can leave cleared blocks readable.

    Returns:
        The `--epoch` of the server's cards, and the clears that the server has given up just now, if any.

    Raises:
        OSError: The clears cannot be saved.
    """
    file = GenerationsFile(state_dir)
    saved, _ = file.read()
    state, given_up = _join(saved, peers, state_dir / MET_PEERS_FILE) if peers else (_leave(saved), None)
    if state != saved:
        file.write(state)
    if given_up:
        log.warning("Clears given up", reason=given_up.text, fix=REPEAT_ADVICE)
    return state.card_epoch, given_up


def _leave(saved: SavedGenerations) -> SavedGenerations:
    if saved.group is None or saved.group.left_with is not None:
        return saved
    group = saved.group.model_copy(update={"left_with": saved.clears})
    return saved.model_copy(update={"group": group})


def _join(
    saved: SavedGenerations, peers: PeerSettings, met_peers: Path
) -> tuple[SavedGenerations, GivenUpClears | None]:
    group = PeerGroup(secret_id=peers.secret.identifier(), names=frozenset(peers.names))
    kept = {}
    if saved.group is not None and _is_same_group(saved.group, group, has_met_peers=met_peers.exists()):
        kept = saved.clears if saved.group.left_with is None else saved.group.left_with
    else:
        met_peers.unlink(missing_ok=True)
    private = {name for name, _ in saved.clears.items() ^ kept.items()} | saved.namespaces.keys()
    given_up = None
    if private or saved.default_generation or saved.lost:
        given_up = GivenUpClears(sorted(private), were_damaged=saved.lost is not None)
    state = SavedGenerations(
        clears=kept,
        own=saved.own & kept.keys(),
        group=group,
        card_epoch=secrets.randbits(63) if given_up else saved.card_epoch,
    )
    return state, given_up


def _is_same_group(before: PeerGroup, now: PeerGroup, *, has_met_peers: bool) -> bool:
    """Return True if the server stays in its group. A group may change either its secret or its names."""
    has_new_name = not now.names <= before.names
    return not has_new_name or (has_met_peers and now.secret_id == before.secret_id)
