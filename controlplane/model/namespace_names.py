"""The names and clears of cache namespaces. The gateway applies the same rule to the name in a HELLO."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple, TypeVar

T = TypeVar("T")

MAX_NAME_BYTES = 128
# A tenant's *full name* is the namespace's name, TENANT_SEPARATOR and the tenant's name. Keys, clears,
# counters and notices to cards identify a tenant by its full name.
TENANT_SEPARATOR = "\x1f"
# A slot plan can be large, because it lists every namespace that was cleared.
MAX_PLAN_BYTES = 64 << 20


class Clear(NamedTuple):
    """A clear that no cluster has recorded (docs/internals/architecture.md#clears).

    Attributes:
        time: Unix time in seconds, which increases with each clear of the namespace.
        nonce: The random value from which the namespace's generation is derived.
    """

    time: float
    nonce: str

    def replaces(self, known: Clear | None) -> bool:
        """Return True if this clear is later than `known`, which is None if the namespace has no clear."""
        return known is None or self > known


@dataclass(frozen=True, slots=True)
class ClearTable:
    """The clears in effect on a gateway without a cluster.

    Attributes:
        clears: The latest clear of each namespace, in the order of the namespaces' first clears.
        own: The namespaces that were cleared on this gateway, and not only on peers.
        lost: The saved clears were damaged, so the gateway uses generations that no peer has.
    """

    clears: Mapping[str, Clear]
    own: frozenset[str] = frozenset()
    lost: bool = False


def full_name(namespace: str, tenant: str) -> str:
    """Return the full name of a tenant, or the namespace's own name if `tenant` is empty."""
    return f"{namespace}{TENANT_SEPARATOR}{tenant}" if tenant else namespace


def split_name(name: str) -> tuple[str, str]:
    """Return the namespace and the tenant of a full name. The tenant is empty for a namespace's own name."""
    namespace, _, tenant = name.partition(TENANT_SEPARATOR)
    return namespace, tenant


def is_tenant(name: str) -> bool:
    return TENANT_SEPARATOR in name


def of_kind(by_name: Mapping[str, T], *, tenants: bool) -> dict[str, T]:
    """Return only the tenants' entries if `tenants` is True, and otherwise only the namespaces' entries."""
    return {name: value for name, value in by_name.items() if is_tenant(name) == tenants}


def name_text(name: str) -> str:
    """Format the name of a namespace or the full name of a tenant for a message."""
    namespace, tenant = split_name(name)
    return f"{namespace} (tenant {tenant})" if tenant else namespace


def name_fields(name: str) -> dict[str, str]:
    """Return the fields of a log line about a namespace or a tenant."""
    namespace, tenant = split_name(name)
    return {"namespace": namespace, "tenant": tenant} if tenant else {"namespace": namespace}


def namespace_id(name: str) -> int:
    """Return the number by which envelopes and software cards identify a namespace."""
    return int.from_bytes(blake2b(b"akv-ns-1\0" + name.encode(), digest_size=16).digest()[:4], "little")


def is_namespace_name(name: str) -> bool:
    """Return True for 1 to `MAX_NAME_BYTES` bytes of UTF-8 without NUL. A tenant's full name qualifies."""
    return 1 <= len(name.encode()) <= MAX_NAME_BYTES and "\0" not in name


def check_namespace_name(name: str) -> str:
    """Validate a namespace name for pydantic, and return it unchanged.

    Raises:
        ValueError: The name is empty, is too long or contains NUL.
    """
    if not is_namespace_name(name):
        raise ValueError(f"is not a namespace; write 1 to {MAX_NAME_BYTES} bytes without NUL")
    return name


def check_own_name(name: str) -> str:
    """Like `check_namespace_name`, for a user's input, which must not pass for the full name of a tenant."""
    if is_tenant(name):
        raise ValueError("is not a namespace; remove the control character U+001F")
    return check_namespace_name(name)
