"""The request for a peer's cards, and its two outcomes. Unknown fields of a newer release are ignored.

A signature proves only that the sender has the secret, so every field is checked and has a bounded size.
"""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import ip_address
from typing import Annotated, Self

from pydantic import AfterValidator, BaseModel, Field, model_validator

from controlplane.base.addresses import canonical_address
from controlplane.base.text import printable
from controlplane.gateway.card_names import MAX_PATHS
from controlplane.model.alarm_names import PeerAlarm
from controlplane.model.namespace_names import Clear, check_namespace_name
from controlplane.model.nvme import MAX_CARD_LIMIT, CardPath, Nqn, Serial

# Each address costs one connection per round of requests.
MAX_ADDRESSES = 512
# The clears that a server may adopt and those that the gateway accepts from clients: 8,192 and 4,096 of
# namespaces, and 12,288 and 8,192 of tenants.
MAX_CLEARS = 32_768
# Each path costs a queue in every worker of the gateway.
MAX_SERVER_PATHS = 2 * MAX_CARD_LIMIT
_MAX_TEXT = 64
_MAX_REASON = 400
_MAX_CARD_ALARMS = 16
_NONCE_DIGITS = 32


def _shorten(text: str) -> str:
    return printable(text[:_MAX_TEXT])


def _shorten_reason(text: str) -> str:
    return printable(text[:_MAX_REASON])


def _check_path(path: CardPath) -> CardPath:
    if path.insecure_skip_verify:
        raise ValueError("a peer cannot turn off the authentication of its card")
    # The gateway would resolve a name or an IPv6 zone on its own host.
    if "%" in path.traddr or ip_address(path.traddr).is_unspecified:
        raise ValueError("the address is a wildcard, or has an IPv6 zone")
    return path


def _check_clear(clear: Clear) -> Clear:
    if len(clear.nonce) != _NONCE_DIGITS or clear.nonce.strip("0123456789abcdef"):
        raise ValueError(f"the nonce is not {_NONCE_DIGITS} hexadecimal digits")
    return clear


# A text is shortened instead of refused, so that an unusual host name does not prevent sharing.
_Text = Annotated[str, AfterValidator(_shorten)]
_Reason = Annotated[str, AfterValidator(_shorten_reason)]
_Path = Annotated[CardPath, AfterValidator(_check_path)]
_Name = Annotated[str, AfterValidator(check_namespace_name)]
_Clears = Annotated[dict[_Name, Annotated[Clear, AfterValidator(_check_clear)]], Field(max_length=MAX_CLEARS)]


class Inquiry(BaseModel, frozen=True):
    """The request for a peer's cards.

    Attributes:
        nonce: A random value, which prevents the replay of an earlier answer.
        address: The IP address to which the request was sent.
        instance: The caller's `Answer.instance`.
        host: The caller's `Answer.host`.
        clears_digest: A hash of the namespaces' clears that the caller already has.
        tenant_clears_digest: The same for tenants. None from a release without tenants, which must not get
            their clears, because it would count them against its limits for namespaces.
    """

    nonce: str
    address: Annotated[str, AfterValidator(canonical_address)]
    instance: _Text
    host: _Text
    clears_digest: str
    tenant_clears_digest: str | None = None


class PeerCard(BaseModel, frozen=True):
    serial: Serial
    nqn: Nqn
    paths: Annotated[frozenset[_Path], Field(min_length=1, max_length=MAX_PATHS, fail_fast=True)]


class CardReport(BaseModel, frozen=True):
    """The state of one card, as reported to peers. `alarms` maps each alarm's name to the text."""

    is_starting: bool = False
    alarms: Annotated[dict[_Text, _Reason], Field(max_length=_MAX_CARD_ALARMS)] = {}


class Versioned(BaseModel, frozen=True):
    """The part of an answer that every release can read."""

    release: _Text


class Answer(Versioned, frozen=True, allow_inf_nan=False):
    """A server's description of itself.

    Attributes:
        instance: A random identifier of the running `akv serve`. It distinguishes one server with two
            addresses from two servers with the same serial.
        host: The machine's name, for display.
        addresses: The IP addresses of the machine's interfaces, at not all of which the server may listen.
        cards: All of the server's cards. Each gateway finds out by itself whether a card works.
        health: The server's latest observation of each card, by serial. Empty before the first observation,
            and None from a release that reports no health.
        health_age_seconds: The time since that observation.
        lists_caller: False if the caller is missing from the server's `--peers`.
        clears_digest: A hash of the server's clears of namespaces.
        tenant_clears_digest: The same for tenants, or None from a release without tenants.
        clears: The latest clear of each namespace and tenant that was cleared on the server. A kind is
            missing if the caller has the same digest for it.
        relayed_clears: The same for those that were cleared only on other servers.
    """

    instance: _Text
    host: _Text
    addresses: Annotated[frozenset[_Text], Field(max_length=MAX_ADDRESSES, fail_fast=True)] = frozenset()
    cards: Annotated[tuple[PeerCard, ...], Field(max_length=MAX_CARD_LIMIT, fail_fast=True)]
    health: Annotated[dict[_Text, CardReport], Field(max_length=MAX_CARD_LIMIT)] | None = None
    health_age_seconds: Annotated[float, Field(ge=0, le=1e9)] = 0
    lists_caller: bool = True
    clears_digest: _Text
    tenant_clears_digest: _Text | None = None
    clears: _Clears = {}
    relayed_clears: _Clears = {}

    @model_validator(mode="after")
    def _check_paths(self) -> Self:
        if sum(len(card.paths) for card in self.cards) > MAX_SERVER_PATHS:
            raise ValueError(f"the cards have more than {MAX_SERVER_PATHS} paths")
        return self

    def clear_of(self, name: str) -> Clear | None:
        return self.clears.get(name) or self.relayed_clears.get(name)


@dataclass(frozen=True, slots=True)
class Failure:
    """The reason why a peer gave no usable answer, in the terms of an alarm."""

    alarm: PeerAlarm
    text: str
    remedy: str
