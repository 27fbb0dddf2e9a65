"""The request for a peer's cards, and its two outcomes. Unknown fields of a newer release are ignored."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, Field

from controlplane.base.addresses import canonical_address
from controlplane.base.namespaces import Clear
from controlplane.base.nvme import MAX_CARD_LIMIT, CardPath, Nqn, Serial
from controlplane.gateway.card_names import MAX_PATHS


class Inquiry(BaseModel, frozen=True):
    """The request for a peer's cards.

    Attributes:
        nonce: A random value, which prevents the replay of an earlier answer.
        address: The IP address to which the request was sent.
        clears_digest: A hash of the clears that the caller already has.
    """

    nonce: str
    address: Annotated[str, AfterValidator(canonical_address)]
    clears_digest: str


class PeerCard(BaseModel, frozen=True):
    serial: Serial
    nqn: Nqn
    paths: Annotated[frozenset[CardPath], Field(min_length=1, max_length=MAX_PATHS)]


class Versioned(BaseModel, frozen=True):
    """The part of an answer that every release can read."""

    release: str


class Answer(Versioned, frozen=True):
    """A server's description of itself.

    Attributes:
        instance: A random identifier of the running `akv serve`. It distinguishes one server with two
            addresses from two servers with the same serial.
        host: The machine's name, for display.
        addresses: The IP addresses of the machine's interfaces, at not all of which the server may listen.
        cards: All of the server's cards. Each gateway finds out by itself whether a card works.
        clears_digest: A hash of the server's clears.
        clears: The latest clear of each namespace. Empty if the caller has the same clears.
    """

    instance: str
    host: str
    addresses: frozenset[str] = frozenset()
    cards: Annotated[tuple[PeerCard, ...], Field(max_length=MAX_CARD_LIMIT)]
    clears_digest: str
    clears: dict[str, Clear] = {}


@dataclass(frozen=True, slots=True)
class Failure:
    """The reason why a peer gave no usable answer, in the terms of an alarm."""

    alarm: Literal["peer-down", "wrong-secret", "peer-incompatible"]
    text: str
    remedy: str
