"""Keep this host's etcd member running.

The supervisor restarts etcd when it exits, notices when the member is removed, and requests a replacement if
the data is lost, is corrupt or belongs to another member, or if the host's address has changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from controlplane.base.backoff import Backoff, Clock
from controlplane.base.logging import get_logger
from controlplane.cluster.etcd.binary import EtcdBinaryError
from controlplane.cluster.etcd.member_file import Membership, MembershipFile, MembershipFileError, PeerHost
from controlplane.cluster.etcd.runner import (
    LOW_DISK_BYTES,
    RESTORED_DIR,
    EtcdConfig,
    EtcdExit,
    EtcdRunner,
    EtcdRunnerError,
    ExitCause,
    archive_data,
    classify_exit,
    free_bytes,
)
from controlplane.cluster.etcd.wal import MemberIds, has_data, read_member_ids
from controlplane.cluster.membership.replacement import NO_PEERS, request_replacement, was_removed
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings

STARTING_POLL_SECONDS = 0.1
STABLE_SECONDS = 30.0
MIN_BACKOFF, MAX_BACKOFF = 0.3, 5.0
BAD_DATA_LIMIT = 3
# While the member is unresponsive or leaderless, check this often whether it was removed.
REMOVAL_CHECK_SECONDS = 5.0
_DEFRAGMENT_AT_START = {"experimental-bootstrap-defrag-threshold-megabytes": "1"}

log = get_logger("member")


Probe = Callable[[], Awaitable[MemberIds | None]]


class MemberSupervisor:
    """Owns the local etcd process and member.json.

    Args:
        probe: Returns the local member's IDs, or None if it is unresponsive. Must apply its own timeout.

    Attributes:
        problem: The reason etcd is not running, or None.
        listeners: Events that are set whenever the membership changes.

    Raises:
        MembershipFileError: member.json is invalid or belongs to another host name.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        runner: EtcdRunner,
        file: MembershipFile,
        probe: Probe,
        host_credentials: HostCredentials,
        clock: Clock = time.monotonic,
    ) -> None:
        self._settings = settings
        self._runner = runner
        self._file = file
        self._probe = probe
        self._credentials = host_credentials
        self._clock = clock
        self._membership = file.load()
        if self._membership is not None and self._membership.host != settings.host:
            saved_host = self._membership.host
            raise MembershipFileError(
                f"this host is {saved_host} in cluster {self._membership.cluster_name}, but AWC_HOST is "
                f"{settings.host}: set AWC_HOST back, or run remove_node -n {saved_host} first"
            )
        self._changed = asyncio.Event()
        self._backoff = Backoff(MIN_BACKOFF, MAX_BACKOFF)
        self._bad_data_exits = 0
        self._defragment = False
        self._pausing = False
        self._data_lock = asyncio.Lock()
        self._next_removal_check: float | None = None
        self.problem: str | None = None
        self.listeners: list[asyncio.Event] = []

    @property
    def membership(self) -> Membership | None:
        """The current membership, or None if the host is not in a cluster."""
        return self._membership

    @property
    def address_changed(self) -> bool:
        """True while member.json names another peer URL than the settings do.

        The host has moved or is a clone, so it must not write under its name until it has a new member.
        """
        return self._membership is not None and self._membership.peer_url != self._settings.peer_url

    def start_fresh(self, membership: Membership) -> None:
        """Switch to a new membership. etcd restarts without its present data. Raises OSError."""
        self._set(replace(membership, fresh=True))

    @contextlib.asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Keep the member stopped, so that its database file can be copied. Supports one caller at a time."""
        self._pausing = True
        self._changed.set()
        try:
            async with self._data_lock:
                await self._runner.stop()
                yield
        finally:
            self._pausing = False

    def restart_to_defragment(self) -> None:
        """Restart etcd and have it defragment its database before it serves again."""
        self._defragment = True

    def update_peers(self, peers: tuple[PeerHost, ...]) -> None:
        """Save the peers to contact if this member must be replaced."""
        if self._membership is None or not peers or self._membership.peers == peers:
            return
        updated = replace(self._membership, peers=peers)
        try:
            self._file.save(updated)
        except OSError as error:
            self._report(f"cannot save the peer list: {error}")
            return
        self._membership = updated

    def bootstrap_complete(self) -> None:
        """Record that the records of a new or restored cluster are in place. Raises OSError."""
        if self._membership is not None and self._membership.bootstrapping:
            self._set(replace(self._membership, phase="member"))

    async def wait_member(self, seconds: float) -> Membership:
        """Wait until the phase is `member`. Raises TimeoutError."""
        async with asyncio.timeout(seconds):
            while self._membership is None or self._membership.phase != "member":
                self._changed.clear()
                await self._changed.wait()
            return self._membership

    async def run(self) -> None:
        """Supervise until cancelled, then stop the member."""
        try:
            while True:
                try:
                    async with self._data_lock:
                        await self._run_once()
                except (OSError, EtcdBinaryError, EtcdRunnerError) as error:
                    self._report(f"cannot run etcd: {error}")
                    await self._runner.stop()
                    await self._back_off()
        finally:
            await self._runner.stop()

    async def _run_once(self) -> None:
        membership = await self._prepare_start()
        if membership is None:
            return
        await self._runner.start(self._etcd_config(membership))
        self._defragment = False
        started_at = self._clock()
        self._next_removal_check = None
        etcd_exit = await self._monitor(membership.cluster_uuid)
        if self._clock() - started_at >= STABLE_SECONDS:
            self._backoff.reset()
            self._bad_data_exits = 0
        if etcd_exit is not None:
            await self._handle_exit(etcd_exit)

    async def _prepare_start(self) -> Membership | None:
        """Validate the data directory. Return the membership to start with, or None to retry."""
        while self._membership is None:
            self._changed.clear()
            await self._changed.wait()
        membership, data_dir = self._membership, self._settings.data_dir
        if self._disk_is_full():
            await self._back_off()
            return None
        if membership.fresh:
            _reset_data(data_dir, membership)
            self._set(replace(membership, fresh=False))
            # A fenced host is still in phase `member`, and has yet to request its new member.
            return None if membership.phase == "member" else self._membership
        return membership if await self._check_data(membership) else None

    async def _check_data(self, membership: Membership) -> bool:
        """Return True if etcd can start on the existing data. Otherwise take one step to repair it."""
        data_dir = self._settings.data_dir
        if self.address_changed:
            await self._replace_member(membership, self._moved_message(membership))
            return False
        if not membership.has_run and membership.phase != "restoring" and has_data(data_dir):
            # An interrupted first start can leave a log without members, on which etcd waits forever.
            # Nothing is lost: records are written, and a learner is promoted, only after it has responded.
            await self._runner.stop()
            shutil.rmtree(data_dir / "member")
            return False
        if membership.phase != "creating" and not has_data(data_dir):
            await self._replace_member(membership, "etcd data is missing")
            return False
        if (ids := read_member_ids(data_dir)) is not None and _ids_mismatch(membership, ids):
            self._report(_mismatch_message(membership, ids))
            archive_data(data_dir)
            return False
        return True

    def _disk_is_full(self) -> bool:
        """Report a full disk, which postpones both the start and any diagnosis of the data."""
        data_dir = self._settings.data_dir
        data_dir.mkdir(parents=True, exist_ok=True)
        full = free_bytes(data_dir) < LOW_DISK_BYTES
        if full:
            self._report(
                f"the disk of {data_dir} is full: free some space and etcd will restart with its existing "
                "data"
            )
        return full

    def _moved_message(self, membership: Membership) -> str:
        text = (
            f"the etcd peer URL of this host changed from {membership.peer_url} to {self._settings.peer_url}"
        )
        if membership.peers:
            return text
        return f"{text}: set AWC_ADDRESS and AWC_ETCD_PEER_PORT back"

    def _etcd_config(self, membership: Membership) -> EtcdConfig:
        settings = self._settings
        return EtcdConfig(
            name=settings.host,
            client_url=settings.client_url,
            peer_url=settings.peer_url,
            data_dir=settings.data_dir,
            log_dir=settings.log_dir,
            initial_cluster=membership.initial_cluster,
            state="new" if membership.phase == "creating" else "existing",
            token=membership.cluster_uuid,
            quota_bytes=settings.etcd_quota_bytes,
            flags=self._credentials.etcd_flags() | (_DEFRAGMENT_AT_START if self._defragment else {}),
            readonly_dirs=(settings.pki_dir,) if self._credentials.secure else (),
        )

    async def _monitor(self, cluster_uuid: str) -> EtcdExit | None:
        """Wait for etcd to exit. Return None if the supervisor stopped it."""
        exit_task = asyncio.create_task(self._runner.wait(), name="etcd-end")
        try:
            while True:
                await asyncio.wait({exit_task}, timeout=self._poll_seconds())
                if exit_task.done():
                    return exit_task.result()
                reason = await self._reason_to_stop(cluster_uuid)
                if reason:
                    self._report(f"stopping etcd: {reason}")
                    await self._runner.stop()
                    return None
        finally:
            exit_task.cancel()
            await asyncio.gather(exit_task, return_exceptions=True)

    def _poll_seconds(self) -> float:
        settled = self._membership is not None and self._membership.has_run
        return min(1.0, self._settings.cycle_seconds) if settled else STARTING_POLL_SECONDS

    async def _reason_to_stop(self, cluster_uuid: str) -> str | None:
        membership = self._membership
        if membership is None or membership.fresh or membership.cluster_uuid != cluster_uuid:
            return "the host's membership changed"
        if membership.has_run and not has_data(self._settings.data_dir):
            return "its data directory was lost"
        if self._pausing:
            return "its data is being copied for a recovery"
        if self._defragment:
            return "its database must be defragmented"
        return await self._check_member(membership)

    async def _check_member(self, membership: Membership) -> str | None:
        """Probe the running member. Return a reason to stop it, or None."""
        ids = await self._probe()
        if self._membership is not membership:
            return None
        if ids is None:
            return await self._check_removed(membership)
        self._next_removal_check = None
        if _ids_mismatch(membership, ids):
            archive_data(self._settings.data_dir)
            return _mismatch_message(membership, ids)
        self.problem = None
        if not membership.has_run:
            self._set(membership.with_ids(ids.member_id, ids.cluster_id))
            log.info("etcd member running", member=f"{ids.member_id:x}", etcd_cluster=f"{ids.cluster_id:x}")
        return None

    async def _check_removed(self, membership: Membership) -> str | None:
        """Check periodically with the peers, since a partitioned member does not learn of its removal."""
        now = self._clock()
        if self._next_removal_check is None:
            self._next_removal_check = now + REMOVAL_CHECK_SECONDS
        if now < self._next_removal_check:
            return None
        self._next_removal_check = now + REMOVAL_CHECK_SECONDS
        if not await was_removed(self._credentials, membership) or self._membership is not membership:
            return None
        archive_data(self._settings.data_dir)
        return "the member was removed from the cluster"

    async def _handle_exit(self, etcd_exit: EtcdExit) -> None:
        """Recover from an exit. A removed member exits with code 0, or with any code if it never ran."""
        membership = self._membership
        if membership is None:
            return
        if (etcd_exit.code == 0 or not membership.has_run) and await was_removed(
            self._credentials, membership
        ):
            self._report("the member was removed from the cluster")
            archive_data(self._settings.data_dir)
            return
        kind = classify_exit(etcd_exit, free_bytes(self._settings.data_dir))
        message = f"etcd exited with code {etcd_exit.code}" + (
            f": {etcd_exit.reason}" if etcd_exit.reason else ""
        )
        if kind is ExitCause.BAD_DATA:
            self._handle_corruption(membership, message)
        else:
            self._bad_data_exits = 0
            if kind is ExitCause.DISK_FULL:
                message += (
                    f"; the disk of {self._settings.data_dir} is full: free some space, the data is kept"
                )
            self._report(message)
        await self._back_off()

    def _handle_corruption(self, membership: Membership, message: str) -> None:
        """Archive the data after repeated corruption errors, provided that peers can replace the member."""
        self._bad_data_exits += 1
        if self._bad_data_exits < BAD_DATA_LIMIT:
            self._report(message)
        elif membership.peers:
            self._bad_data_exits = 0
            self._report(f"{message}; its data is corrupt ({BAD_DATA_LIMIT} consecutive failures)")
            archive_data(self._settings.data_dir)
        else:
            self._report(f"{message}; its data is corrupt, and {NO_PEERS}")

    async def _replace_member(self, membership: Membership, reason: str) -> None:
        await self._runner.stop()  # a container may be left from a previous run of the service
        result = await request_replacement(self._settings, self._credentials, membership)
        if self._membership is not membership:
            return
        if result.membership is not None:
            self.start_fresh(result.membership)
            return
        if result.removed_reason:
            self._leave(result.removed_reason)
            return
        self._report(f"{reason}; {result.wait_reason}")
        await self._back_off()

    def _leave(self, reason: str) -> None:
        log.warning("host left the cluster", reason=reason)
        self._file.remove()
        self._membership = None
        self.problem = reason
        self._backoff.reset()
        self._notify()

    def _set(self, membership: Membership) -> None:
        self._file.save(membership)
        self._membership = membership
        self._backoff.reset()
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        for listener in self.listeners:
            listener.set()

    def _report(self, problem: str) -> None:
        if problem != self.problem:
            self.problem = problem
            log.warning("etcd member down", reason=problem)

    async def _back_off(self) -> None:
        """Sleep before the next attempt, waking early if the membership changes."""
        self._changed.clear()
        try:
            async with asyncio.timeout(self._backoff.next()):
                await self._changed.wait()
        except TimeoutError:
            return


def _reset_data(data_dir: Path, membership: Membership) -> None:
    """Archive the old data and, after a restore, put the new data in its place. Safe to repeat."""
    if membership.phase != "restoring":
        archive_data(data_dir)
    elif (data_dir / RESTORED_DIR).exists():
        archive_data(data_dir)
        (data_dir / RESTORED_DIR).rename(data_dir / "member")


def _ids_mismatch(membership: Membership, ids: MemberIds) -> bool:
    other_member = membership.member_id not in {0, ids.member_id}
    return other_member or membership.etcd_cluster_id not in {0, ids.cluster_id}


def _mismatch_message(membership: Membership, ids: MemberIds) -> str:
    return (
        f"its data belongs to member {ids.member_id:x} of etcd cluster {ids.cluster_id:x}, but this host is "
        f"member {membership.member_id:x} of {membership.etcd_cluster_id:x}"
    )
