"""Lists a server's own cards, the remote cards of its gateway, and its peers. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from akv.v1 import cluster_pb2 as pb
from akv.v1.dataplane_pb2 import CardStatus
from controlplane.gateway.reporter import lasting_fault
from controlplane.model.alarms import STARTING
from controlplane.model.cards import Health
from controlplane.model.nvme import MAX_CARD_LIMIT
from controlplane.model.plan import PlannedCard
from controlplane.server.card import Card, address_text
from controlplane.server.components import Server
from controlplane.server.health.cluster import cluster_alarms
from controlplane.server.health.peers import peer_state
from controlplane.server.health.snapshot import CardState, Snapshot
from controlplane.server.peers.card_health import PeerCardHealth


def list_cards(server: Server, snapshot: Snapshot) -> pb.ListCardsResponse:
    plan = server.gateway.plan if server.gateway else None
    planned = {card.serial: card for card in plan.cards} if plan else {}
    response = pb.ListCardsResponse(
        cluster_name=snapshot.host,
        fingerprint=plan.fingerprint if plan else "",
        card_limit=MAX_CARD_LIMIT,
        peers=_peers(snapshot),
    )
    for number, (card, state) in enumerate(zip(server.cards, snapshot.cards, strict=True), start=1):
        slot = planned[card.serial].slot if card.serial in planned else -1
        places = [_own_place(card, state, snapshot)]
        response.cards.add(
            xdp_serial=card.serial, nqn=card.spec.nqn, join_seq=number, slot=slot, places=places
        )
    own = {card.serial for card in server.cards}
    hosts = {serial: peer.host or peer.address for peer in response.peers for serial in peer.serials}
    causes = {alarm.subject: alarm.text for alarm in cluster_alarms(snapshot)}
    draining = {serial for serial, card in planned.items() if card.draining}
    connections = snapshot.connections
    if snapshot.are_connections_unknown:
        connections = [CardStatus(serial=serial, slot=card.slot) for serial, card in planned.items()]
    for remote in connections:
        if (serial := remote.serial) not in own:
            place = _remote_place(remote, planned.get(serial), hosts.get(serial), causes.get(serial))
            if snapshot.are_connections_unknown and place.health_xdp == Health.UNKNOWN:
                place.state = ""
                place.reason = "this server's gateway is starting or down"
            if snapshot.sharing is not None:
                _apply_owners_view(place, snapshot.sharing.health_of(serial))
            response.cards.add(
                xdp_serial=serial, slot=remote.slot, places=[place], draining=serial in draining
            )
    return response


def _own_place(card: Card, state: CardState, snapshot: Snapshot) -> pb.CardPlace:
    warnings = [f"{drive.name}: {drive.text}" for drive in state.drives if drive.warning]
    place = pb.CardPlace(
        host=snapshot.host,
        device=", ".join(drive.name for drive in state.drives),
        drives={drive.name: drive.state for drive in state.drives},
        addresses=map(address_text, card.addresses),
        state="running" if card.running else "stopped",
        health_xdp=Health.SICK if state.problem else Health.HEALTHY,
        reason=state.problem or "; ".join(warnings),
        check="checked",
        in_use=True,
    )
    if state.problem and card.serial in snapshot.starting:
        place.state = STARTING
        place.health_xdp = Health.UNKNOWN
    return place


def _remote_place(
    card: CardStatus, planned: PlannedCard | None, peer: str | None, cause: str | None
) -> pb.CardPlace:
    """Return the gateway's view of a remote card. Without `peer`, the card's address serves as the host.

    `cause` is the reason why the card is out of service, if another host has reported one.
    """
    reason = cause or lasting_fault(card) or ""
    health = Health.HEALTHY if card.active else Health.SICK if reason else Health.UNKNOWN
    return pb.CardPlace(
        host=peer or (planned.paths[0].traddr if planned and planned.paths else ""),
        addresses=[path.address for path in card.paths],
        state="connecting" if health is Health.UNKNOWN else "",
        health_xdp=health,
        reason=reason,
        check="checked",
        in_use=True,
    )


def _apply_owners_view(place: pb.CardPlace, card: PeerCardHealth) -> None:
    """Correct the gateway's view of a peer's card, because a card whose drive has failed stays connected."""
    if card.state == "sick":
        place.state = ""
        place.health_xdp = Health.SICK
    elif card.state == "starting":
        place.state = STARTING
        place.health_xdp = Health.UNKNOWN
    elif card.state == "unknown" and place.health_xdp == Health.HEALTHY:
        place.health_xdp = Health.UNKNOWN
    else:
        return
    place.reason = card.reason


def _peers(snapshot: Snapshot) -> Iterator[pb.ServerPeer]:
    if snapshot.sharing is None:
        return
    for peer in snapshot.sharing.peers:
        yield pb.ServerPeer(
            address=peer.address,
            host=peer.answer.host if peer.answer else snapshot.sharing.names.get(peer.address, ""),
            state=peer_state(peer, snapshot.sharing, snapshot.connections),
            serials=[card.serial for card in peer.cards],
        )
