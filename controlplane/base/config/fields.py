"""Field types and validators that several daemons' settings share.

A validator's message has no subject, because `errors.explain` prefixes the key and the value.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from controlplane.base.addresses import canonical_address, canonical_host

_UNIX_PATH_BYTES = 107


def ip_address(text: str) -> str:
    """Return the canonical form of an IP address.

    Raises:
        ValueError: `text` is not an IP address.
    """
    try:
        return canonical_address(text)
    except ValueError:
        raise ValueError("is not an IP address; write an IPv4 or IPv6 address") from None


def _address_or_name(text: str) -> str:
    try:
        return canonical_host(text)
    except ValueError:
        raise ValueError("is not an IP address or a host name; write one, without a port") from None


def absolute_path(text: str) -> str:
    """Validate an absolute path and return it unchanged. The path need not exist.

    Raises:
        ValueError: The path is relative or has unprintable characters.
    """
    if not text.isprintable():
        raise ValueError("has unprintable characters; remove them")
    if not text.startswith("/"):
        raise ValueError("is not an absolute path; begin it with /")
    return text


def socket_path(text: str) -> str:
    """Validate the path of a Unix socket and return it unchanged.

    Raises:
        ValueError: `absolute_path` rejects the path, or the path exceeds the kernel's limit of 107 bytes.
    """
    length = len(absolute_path(text).encode())
    if length > _UNIX_PATH_BYTES:
        raise ValueError(
            f"has {length} bytes; a Unix socket's path has at most {_UNIX_PATH_BYTES}: choose a shorter one"
        )
    return text


Address = Annotated[str, AfterValidator(ip_address)]
AddressOrName = Annotated[str, AfterValidator(_address_or_name)]
AbsolutePath = Annotated[str, AfterValidator(absolute_path)]
Port = Annotated[int, Field(ge=1, le=65535)]
Security = Literal["mtls", "insecure-loopback"]
