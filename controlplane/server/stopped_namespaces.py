"""Lists and clears the namespaces of a stopped server, in the files that its next start reads.

See docs/internals/architecture.md#clears.
"""

from __future__ import annotations

import asyncio
import os
import pwd
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass

from akv.v1 import cache_pb2 as pb
from controlplane.base.disk_errors import error_text
from controlplane.base.files import MARKER
from controlplane.base.trusted_paths import resolve_trusted, user_name
from controlplane.gateway.server_paths import ServerPaths
from controlplane.health.name_check import check_name
from controlplane.health.namespace_usage import split_tenants
from controlplane.model.namespace_names import check_namespace_name
from controlplane.server.account import as_owner, state_errors
from controlplane.server.drives.inventory import take_inventory
from controlplane.server.drives.saved import load_drives
from controlplane.server.drives.unused import UnusedDrives
from controlplane.server.errors import ServerError
from controlplane.server.later_files import later_state_files
from controlplane.server.namespaces import add_entries, no_room_text
from controlplane.server.stopped_cache import lock_stopped
from controlplane.server.validation import Baseline
from dataplane.namespaces import has_complete_names, read_names
from dataplane.saved_generations import GenerationsFile, SavedGenerations
from dataplane.stopped import read_clears, read_model_uses, save_clear


@dataclass(frozen=True, slots=True)
class StoppedClear:
    """A saved clear. `peers` are the values of `--peers`, which get the clear at the server's next start."""

    response: pb.ClearNamespaceResponse
    peers: frozenset[str]


def manages_namespaces(paths: ServerPaths) -> bool:
    """Return True if a server has run in `paths`, and not last with a cluster or with `storage_devices`."""
    if not os.path.exists(paths.server_lock) or not os.path.exists(paths.work / MARKER):
        return False
    with state_errors(), _as_owner(paths, _owner(paths)):
        baseline = Baseline.load(paths)
    return baseline is None or "storage_devices" in baseline.defaults


def list_stopped(paths: ServerPaths) -> pb.ListNamespacesResponse:
    """Return the namespaces and tenants that the server has served or cleared, without their bytes.

    Raises:
        ServerError: The directory is inaccessible.
    """
    with state_errors(), _as_owner(paths, _owner(paths)):
        namespaces = {entry.name: entry for entry in read_clears(paths.work)}
        add_entries(namespaces, read_names(paths.work), read_model_uses(paths.work))
    for namespace in namespaces.values():
        namespace.gateways = 0
    response = split_tenants(namespaces[name] for name in sorted(namespaces))
    response.unreported_cards.extend(card.serial for card in load_drives(paths.state).cards)
    return response


def clear_stopped(paths: ServerPaths, name: str) -> StoppedClear:
    """Save the clear of a namespace or a tenant, and mark the server's drives, as a running server does.

    The server's lock is held throughout, so a server that starts at the same moment waits for the clear.

    Raises:
        ServerRunningError: A server runs, starts or stops in the directory. Nothing was cleared.
        ServerError: Nothing was cleared for another reason.
    """
    try:
        check_namespace_name(name)
    except ValueError as error:
        raise ServerError(f"the name {error}") from None
    with lock_stopped(paths, delays_start=True), state_errors():
        user = _owner(paths)
        file = GenerationsFile(paths.work)
        with _as_owner(paths, user):
            saved, is_damaged = file.read()
            is_later = file.is_later()
            watermark = file.read_watermark()
        if is_later or later_state_files(paths):
            raise ServerError(f"nothing was cleared, because a later release wrote {paths.state}; run it")
        if obstacle := _obstacle(paths, saved, watermark, is_damaged=is_damaged):
            raise ServerError(f"nothing was cleared, because {obstacle}; start the server, and try again")
        with _as_owner(paths, user):
            check = _check_name(paths, name)
            namespace = _save_clear(paths, name)
            watermark = file.read_watermark()
        unmarked = asyncio.run(UnusedDrives.find(paths.state, [], user)(watermark))
    response = pb.ClearNamespaceResponse(namespace=namespace, unmarked_drives=unmarked, name_check=check)
    is_sharing = saved.group is not None and saved.group.left_with is None
    return StoppedClear(response, saved.group.names if saved.group and is_sharing else frozenset())


def _obstacle(paths: ServerPaths, saved: SavedGenerations, watermark: int, *, is_damaged: bool) -> str | None:
    """Describe a state that the next start must see unchanged, to decide which blocks it may serve."""
    if is_damaged and saved.lost is not None:
        return "the saved clears are damaged or were pruned, so the next start empties the cache"
    if saved.version == 1:
        return "an earlier release saved the clears"
    drives = load_drives(paths.state)
    # A new watermark would hide that the server lacks a clear which its drives have seen.
    for path, label in asyncio.run(take_inventory(drives.drives, [])).items():
        if label.watermark > watermark and label.format_number not in drives.lost_clears:
            return f"{path} has seen a clear that {paths.state} lacks"
    return None


def _check_name(paths: ServerPaths, name: str) -> pb.NameCheck:
    served = [*read_names(paths.work), *(use.namespace for use in read_model_uses(paths.work))]
    doubt = "the stopped server's drives may hold blocks whose names are unknown"
    return check_name(name, served, None if has_complete_names(paths.work) else doubt)


def _save_clear(paths: ServerPaths, name: str) -> pb.CacheNamespace:
    try:
        namespace = save_clear(paths.work, name)
    except OSError as error:
        raise ServerError(f"the clear was not confirmed, because {error_text(error)}") from error
    if namespace is None:
        raise ServerError(no_room_text(name))
    namespace.gateways = 0
    return namespace


def _owner(paths: ServerPaths) -> pwd.struct_passwd | None:
    """Return the account of `akv serve --user`, whose files root must not take over, or None."""
    uid = (resolve_trusted(paths.state) / paths.work.name).lstat().st_uid
    if uid == os.geteuid():
        return None
    if os.geteuid() == 0:
        with suppress(KeyError):
            return pwd.getpwuid(uid)
    raise ServerError(f"{paths.work} belongs to the user {user_name(uid)}; run this as that user")


def _as_owner(paths: ServerPaths, user: pwd.struct_passwd | None) -> AbstractContextManager[None]:
    return as_owner(paths.work, user, user.pw_gid if user else os.getegid())
