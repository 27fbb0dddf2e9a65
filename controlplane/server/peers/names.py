"""Resolves the names of `--peers`. A name keeps its addresses while DNS fails, also across a restart."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path

from pydantic import TypeAdapter

from controlplane.base.config.fields import Address
from controlplane.base.files import write_atomically
from controlplane.base.resolver import ResolveError, resolve
from controlplane.base.tasks import until_first
from controlplane.gateway.card_names import RESOLVE_SECONDS
from controlplane.server.peers.messages import MAX_ADDRESSES

POLL_SECONDS = 3.0


class PeerNames:
    """The addresses of the peers' names, which are saved in `file`.

    Attributes:
        errors: The reason for each name whose latest lookup failed.
        changed: Set when a name gets other addresses.
    """

    def __init__(self, names: Sequence[str], file: Path) -> None:
        self.errors: dict[str, str] = {}
        self.changed = asyncio.Event()
        self._file = file
        saved: dict[str, list[str]] = {}
        with suppress(OSError, ValueError):  # The file matters only until DNS answers.
            saved = TypeAdapter(dict[str, list[Address]]).validate_json(file.read_bytes())
        self._addresses = {name: saved.get(name, []) for name in names}

    @property
    def members(self) -> dict[str, str]:
        """The name of each address."""
        pairs = [(address, name) for name, addresses in self._addresses.items() for address in addresses]
        return dict(pairs[:MAX_ADDRESSES])

    @property
    def unresolved(self) -> list[str]:
        """The names that have never had an address."""
        return [name for name, addresses in self._addresses.items() if not addresses]

    async def run(self) -> None:
        """Resolve each name at intervals until cancelled. A slow lookup delays no other name."""
        await until_first(*map(self._follow, self._addresses))

    async def _follow(self, name: str) -> None:
        while True:
            await self._resolve(name)
            await asyncio.sleep(POLL_SECONDS)

    async def _resolve(self, name: str) -> None:
        try:
            found = await resolve(name, RESOLVE_SECONDS)
        except ResolveError as error:
            self.errors[name] = str(error)
            return
        self.errors.pop(name, None)
        addresses = sorted(address for address in found if not _needs_zone(address))
        if addresses != self._addresses[name]:
            self._addresses[name] = addresses
            self.changed.set()
            with suppress(OSError):
                write_atomically(self._file, json.dumps(self._addresses), 0o600, durable=False)


def _needs_zone(text: str) -> bool:
    """Return True for a link-local IPv6 address, which systemd includes for the host's own name."""
    address = ip_address(text)
    return isinstance(address, IPv6Address) and address.is_link_local
