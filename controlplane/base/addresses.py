"""Parsing and normalisation of network addresses, so that equal addresses compare equal.

IPv6 addresses are lower-cased and compressed, and keep their zone ID. IPv4-mapped addresses become IPv4. Host
names are lower-cased and lose a trailing dot. All parsers raise `AddressError` on invalid input.
"""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass

_LABEL = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)", re.ASCII)
_DECIMAL_PORT = re.compile(r"[0-9]{1,5}", re.ASCII)
_NUMERIC_TLD = re.compile(r"(0x[0-9a-f]*|[0-9]+)", re.ASCII)


class AddressError(ValueError):
    """An address, host name or port is malformed."""


@dataclass(frozen=True, slots=True, order=True)
class HostPort:
    """A host (canonical name or literal, no brackets) and a TCP port. `str()` puts brackets around IPv6."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{bracketed(self.host)}:{self.port}"

    def url(self, scheme: str) -> str:
        return f"{scheme}://{self}"


def canonical_address(text: str) -> str:
    """Normalise an IP address, with or without brackets.

    Raises:
        AddressError: `text` is not an IP address.
    """
    bare = _without_brackets(text)
    try:
        address = ipaddress.ip_address(bare)
    except ValueError:
        raise AddressError(f"{text!r} is not an IPv4 or IPv6 address") from None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped if mapped is not None else address)


def canonical_host(text: str) -> str:
    """Normalise an IP address or host name.

    Raises:
        AddressError: `text` is malformed, or is a name that resolvers would treat as an IPv4 address.
    """
    bare = _without_brackets(text)
    try:
        return canonical_address(bare)
    except AddressError:
        name = bare.lower().removesuffix(".")
    labels = name.split(".")
    if len(name) > 253 or not all(_LABEL.fullmatch(label) for label in labels):
        raise AddressError(f"{text!r} is neither an IP address nor a host name")
    if _NUMERIC_TLD.fullmatch(labels[-1]):
        raise AddressError(f"{text!r} looks like an IPv4 address but is not one")
    return name


def parse_host_port(text: str, default_port: int | None = None) -> HostPort:
    """Parse `host:port` or `[ipv6]:port`.

    Args:
        text: The address.
        default_port: If given, the port may be omitted, and so may the brackets of an IPv6 address.

    Raises:
        AddressError: The host or port is malformed, or the port is missing and has no default.
    """
    stripped = text.strip()
    host, port = _split(stripped)
    if port is None:
        if default_port is None:
            raise AddressError(f"{text!r} has no port: write HOST:PORT, or [IPV6]:PORT")
        return HostPort(canonical_host(host), default_port)
    return HostPort(canonical_host(host), parse_port(port, text))


def parse_port(port: str, context: str | None = None) -> int:
    """Parse a listening port from 0 to 65535.

    Args:
        port: Decimal digits.
        context: The surrounding text, for the error message.

    Raises:
        AddressError: `port` is not a decimal number in that range.
    """
    if not _DECIMAL_PORT.fullmatch(port) or int(port) > 65535:
        raise AddressError(f"port {port!r} in {context or port!r} is not a number from 0 to 65535")
    return int(port)


def canonical_port(text: str) -> str:
    """Normalise a destination port from 1 to 65535."""
    port = parse_port(text)
    if port == 0:
        raise AddressError("port 0 is not a valid destination: write a number from 1 to 65535")
    return str(port)


def bracketed(host: str) -> str:
    """Enclose an IPv6 address in brackets. Other hosts are returned unchanged."""
    return f"[{host}]" if ":" in host else host


def is_ip_address(host: str) -> bool:
    """Return True for an IP address, and False for a host name or anything else."""
    try:
        canonical_address(host)
    except AddressError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return True for a loopback IP address or `localhost`. Names are not resolved."""
    try:
        return ipaddress.ip_address(canonical_address(host)).is_loopback
    except AddressError:
        return host.lower().removesuffix(".") == "localhost"


def _without_brackets(text: str) -> str:
    if not text.startswith("["):
        return text
    inner = text[1:-1]
    if not text.endswith("]") or ":" not in inner:
        raise AddressError(f"{text!r} has brackets that are not around an IPv6 address")
    return inner


def _split(text: str) -> tuple[str, str | None]:
    """Split into host and optional port."""
    if text.startswith("["):
        head, closing, tail = text.partition("]")
        if not closing or (tail and not tail.startswith(":")):
            raise AddressError(f"{text!r}: write an IPv6 address as [ADDRESS]:PORT")
        return head + closing, tail[1:] if tail else None
    if text.count(":") > 1:
        return _bare_ipv6(text), None
    host, colon, port = text.partition(":")
    return host, port if colon else None


def _bare_ipv6(text: str) -> str:
    try:
        return canonical_address(text)
    except AddressError:
        raise AddressError(f"{text!r} has more than one colon: write IPv6 as [ADDRESS]:PORT") from None
