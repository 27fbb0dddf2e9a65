"""The rule for tenants' names, which the gateway applies too."""

from __future__ import annotations

import re

MAX_TENANTS = 1024
# The limit of a namespace's name also applies to that name, one separator and the tenant's name together.
_MAX_FULL_NAME_BYTES = 128
_NAME = re.compile(r"[A-Za-z0-9_.@-]{1,64}")


def check_tenant_name(tenant: str, namespace: str) -> None:
    """Check that `tenant` can name a tenant of `namespace`.

    Raises:
        ValueError: The name is invalid. The message does not repeat a malformed name, which may be a salt.
    """
    if not _NAME.fullmatch(tenant):
        raise ValueError("a tenant's name must have 1 to 64 ASCII letters, digits or the characters _ . @ -")
    if len(namespace.encode()) + len(tenant) >= _MAX_FULL_NAME_BYTES:
        raise ValueError(
            f"the names of the tenant {tenant} and of its namespace have more than "
            f"{_MAX_FULL_NAME_BYTES - 1} bytes together; shorten one of them"
        )
