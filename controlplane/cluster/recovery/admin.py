"""Handle BackupCluster, RestoreCluster and RecoverCluster.

Restore and recovery differ only in where the snapshot comes from. Both turn it into a one-member etcd cluster
on this host, which the other hosts join through `decision.fencing`. Nothing changes until member.json is
written, and from then on the controller finishes the work, even across a restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncGenerator, AsyncIterable, Iterator
from dataclasses import replace
from pathlib import Path

from akv.v1 import recovery_pb2 as pb
from controlplane.base.files import replace_durably
from controlplane.base.request_errors import (
    DeadlineExceeded,
    InvalidRequest,
    PermissionDenied,
    RequestError,
    Unavailable,
)
from controlplane.base.units import time_text
from controlplane.cluster.etcd.connection import NO_QUORUM_REMEDY, require_cluster
from controlplane.cluster.etcd.data_dir import claim_data_dir
from controlplane.cluster.etcd.member_file import Membership, PeerHost
from controlplane.cluster.etcd.runner import RESTORED_DIR
from controlplane.cluster.etcd.wal import MemberIds, read_member_ids
from controlplane.cluster.events import EventSink
from controlplane.cluster.membership import peer_client
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.membership.monitor import QuorumMonitor
from controlplane.cluster.recovery import archive as backup_archive
from controlplane.cluster.recovery.archive import MAX_ARCHIVE_BYTES, SNAPSHOT_FILE, ArchiveError, Manifest
from controlplane.cluster.recovery.etcd_tools import restore_snapshot, save_snapshot
from controlplane.cluster.security.host_credentials import CA_KEY_FILE, HostCredentials
from controlplane.cluster.settings import ClusterSettings
from controlplane.security import pki
from controlplane.security.credentials import CA_FILE

WORK_DIR = "recovery.tmp"
START_SECONDS = 90.0


class RecoveryAdmin:
    """Runs one backup, restore or recovery at a time. Methods raise RequestError on failure."""

    def __init__(
        self,
        settings: ClusterSettings,
        local: LocalMember,
        host_credentials: HostCredentials,
        monitor: QuorumMonitor,
        events: EventSink,
    ) -> None:
        self._settings = settings
        self._local = local
        self._credentials = host_credentials
        self._monitor = monitor
        self._events = events
        self._busy = False

    async def backup(self) -> AsyncGenerator[bytes, None]:
        """Yield the chunks of a backup archive."""
        membership = require_cluster(self._local.membership)
        state = await self._monitor.observe(membership)
        voters = [member for member in state.live_members if not member.learner]
        if state.snapshot is None or not voters:
            raise Unavailable(f"a backup needs a quorum: {NO_QUORUM_REMEDY}")
        source = min(voters, key=lambda member: member.id != membership.member_id)
        manifest = Manifest(
            cluster_uuid=membership.cluster_uuid,
            cluster_name=membership.cluster_name,
            created=time.time(),
            security=self._settings.security,
            hosts={
                r.host: r.addresses["api"] for r in state.snapshot.hosts if r.enabled and "api" in r.addresses
            },
        )
        with self._work_dir() as work:
            archive, snapshot = work / "backup.zip", work / SNAPSHOT_FILE
            await save_snapshot(self._settings, source.client_urls[0], snapshot)
            await asyncio.to_thread(
                backup_archive.write_archive, archive, manifest, snapshot, self._ca_files()
            )
            for chunk in backup_archive.read_chunks(archive):
                yield chunk

    async def restore(self, chunks: AsyncIterable[bytes]) -> pb.RestoreClusterResponse:
        """Replace the cluster's data with that of a backup archive."""
        with self._work_dir() as work:
            archive = await _receive(chunks, work / "backup.zip")
            manifest = await asyncio.to_thread(backup_archive.verify_archive, archive)
            self._check_manifest(manifest)
            authority = _read_authority(archive) if self._credentials.secure else None
            snapshot = await asyncio.to_thread(backup_archive.extract_snapshot, archive, work)
            epoch = await self._stage(snapshot, work, has_hash=True)
            if authority is not None:
                self._credentials.adopt_authority(authority)
            self._commit(manifest.cluster_uuid, manifest.cluster_name, manifest.hosts, epoch)
            taken = time_text(manifest.created)
            return pb.RestoreClusterResponse(result=await self._finish(f"restored the backup of {taken}"))

    async def recover(self, dry_run: bool) -> pb.RecoverClusterResponse:
        """Rebuild the quorum from this host's data.

        Args:
            dry_run: Only check the preconditions and report the hosts that do not respond.

        Raises:
            RequestError: The cluster still has a quorum, this host has no usable data, or a step failed.
        """
        with self._work_dir() as work:
            plan = await self._exchange_epochs()
            membership = require_cluster(self._local.membership)
            await self._require_no_quorum(membership)
            self._current_database()
            if dry_run:
                return pb.RecoverClusterResponse(result=plan)
            async with self._local.paused():
                epoch = await self._stage(self._current_database(), work, has_hash=False)
                self._commit(membership.cluster_uuid, membership.cluster_name, {}, epoch)
            return pb.RecoverClusterResponse(
                result=await self._finish("rebuilt the quorum from its own data")
            )

    async def exchange_epoch(self, request: pb.ExchangeEpochRequest) -> pb.ExchangeEpochResponse:
        """Reply to a peer with this host's epoch. If the peer's epoch is newer, save it before replying."""
        own = require_cluster(self._local.membership)
        if request.sender.cluster_uuid != own.cluster_uuid:
            raise RequestError(f"{own.host} belongs to another cluster ({own.cluster_uuid})")
        await self._local.adopt_epoch(peer_client.parse_epoch(request.sender))
        own = require_cluster(self._local.membership)
        return pb.ExchangeEpochResponse(sender=peer_client.epoch_message(self._settings, own))

    @contextlib.contextmanager
    def _work_dir(self) -> Iterator[Path]:
        """Provide an empty private directory on etcd's file system, and translate file errors."""
        if self._busy:
            raise Unavailable("another backup, restore or recovery is running on this host: wait for it")
        try:
            claim_data_dir(self._settings.data_dir)
        except OSError as error:
            raise RequestError(f"cannot use AWC_DATA_DIR: {error}") from error
        self._busy, work = True, self._settings.data_dir / WORK_DIR
        try:
            shutil.rmtree(work, ignore_errors=True)
            work.mkdir(mode=0o700, parents=True)
            yield work
        except ArchiveError as error:
            raise InvalidRequest(str(error)) from error
        except OSError as error:
            raise RequestError(f"{error}: check the free space and permissions there") from error
        finally:
            shutil.rmtree(work, ignore_errors=True)
            self._busy = False

    def _current_database(self) -> Path:
        """Return the path of the current member's database.

        Raises:
            RequestError: The database is missing, belongs to another member, or predates a recovery.
        """
        membership, data_dir = require_cluster(self._local.membership), self._settings.data_dir
        database, advice = (
            data_dir / "member" / "snap" / "db",
            "run recover on another host, or clustercli restore",
        )
        if membership.phase == "fenced":
            raise RequestError(f"the etcd data of {membership.host} predates a later recovery: {advice}")
        own = MemberIds(membership.member_id, membership.etcd_cluster_id)
        if not membership.has_run or not database.exists() or read_member_ids(data_dir) not in {None, own}:
            raise RequestError(f"{membership.host} has no etcd data of its own: {advice}")
        return database

    def _ca_files(self) -> dict[str, bytes]:
        if not self._credentials.secure:
            return {}
        authority = self._credentials.load_authority()
        return {CA_FILE: authority.certificate_pem, CA_KEY_FILE: pki.key_pem(authority.key)}

    def _check_manifest(self, manifest: Manifest) -> None:
        host, current = self._settings.host, self._local.membership
        if current is not None and current.cluster_uuid != manifest.cluster_uuid:
            raise RequestError(
                f"{host} is in cluster {current.cluster_uuid}, but the backup is of {manifest.cluster_uuid}: "
                "check the file, or stop the service and delete member.json first"
            )
        if manifest.security != self._settings.security:
            raise RequestError(f"the backup requires AWC_SECURITY={manifest.security}: set that on {host}")
        # Only the hosts in the manifest have etcd users in the snapshot, so any other host would be denied
        # access to the restored etcd.
        if host not in manifest.hosts:
            names = ", ".join(sorted(manifest.hosts))
            raise RequestError(
                f"{host} is not in the backup: restore on a host whose AWC_HOST is one of {names}"
            )

    async def _require_no_quorum(self, membership: Membership) -> None:
        async def has_quorum(peer: PeerHost) -> bool:
            try:
                response = await peer_client.members_of(self._credentials, peer.api)
            except PermissionDenied as error:
                # Abort, because a host with a revoked certificate sees no quorum even if the cluster is
                # healthy.
                raise RequestError(
                    f"{peer.host} rejects this host ({error}), so nothing was changed: "
                    f"see clustercli alarms on {peer.host}"
                ) from error
            except RequestError:
                return False
            return response.current and response.cluster_uuid == membership.cluster_uuid

        state = await self._monitor.observe(membership)
        if state.snapshot is not None or any(await asyncio.gather(*map(has_quorum, membership.peers))):
            raise RequestError(
                f"cluster {membership.cluster_name} still has a quorum, so nothing was changed: see "
                "clustercli alarms, and use remove_node for hosts that are gone"
            )

    async def _stage(self, snapshot: Path, work: Path, *, has_hash: bool) -> int:
        """Prepare the new member's data, and return the epoch: the new etcd cluster's first revision.

        The epoch must exceed every revision that a gateway has seen, and an old backup does not show the
        highest revision. The Unix time in milliseconds is high enough, as long as the cluster averages fewer
        than 1,000 writes per second.
        """
        current = self._local.membership
        minimum = max(int(time.time() * 1000), current.epoch + 1 if current is not None else 0)
        epoch = await restore_snapshot(self._settings, snapshot, work / "data", minimum, has_hash=has_hash)
        staged = self._settings.data_dir / RESTORED_DIR
        shutil.rmtree(staged, ignore_errors=True)
        replace_durably(work / "data" / "member", staged)
        return epoch

    def _commit(self, cluster_uuid: str, cluster_name: str, apis: dict[str, str], epoch: int) -> None:
        """Write member.json, which makes the controller switch to the staged data.

        `apis` maps host names to API addresses. These hosts receive the new epoch, as do the known peers.
        """
        host, peer_url, current = self._settings.host, self._settings.peer_url, self._local.membership
        if current is not None:
            apis = apis | {peer.host: peer.api for peer in current.peers}
        # Omit the peers' client URLs, so that this host cannot fail over to a member of the old etcd cluster.
        peers = tuple(PeerHost(name, api, "") for name, api in apis.items() if name != host)
        membership = Membership("restoring", host, peer_url, cluster_uuid, cluster_name, f"{host}={peer_url}")
        self._local.start_fresh(replace(membership, peers=peers, epoch=epoch))

    async def _finish(self, event: str) -> pb.RecoveryResult:
        try:
            await self._local.wait_member(START_SECONDS)
        except TimeoutError:
            raise DeadlineExceeded(
                f"the restored etcd is not serving yet ({self._local.problem or 'no error so far'}): "
                "the service keeps trying; see its log"
            ) from None
        self._events.record("membership", self._settings.host, event)
        result = await self._exchange_epochs()
        # Retry once. A peer saves the new epoch before it responds, so a slow disk can cause a timeout.
        return await self._exchange_epochs() if result.missing_hosts else result

    async def _exchange_epochs(self) -> pb.RecoveryResult:
        membership = require_cluster(self._local.membership)
        replies = await asyncio.gather(
            *(
                peer_client.exchange_epoch(self._settings, self._credentials, membership, peer)
                for peer in membership.peers
            )
        )
        for reply in filter(None, replies):
            await self._local.adopt_epoch(reply)
        missing = (peer.host for peer, reply in zip(membership.peers, replies, strict=True) if reply is None)
        return pb.RecoveryResult(
            cluster_uuid=membership.cluster_uuid,
            cluster_name=membership.cluster_name,
            host=membership.host,
            missing_hosts=sorted(missing),
        )


async def _receive(chunks: AsyncIterable[bytes], path: Path) -> Path:
    with path.open("xb") as file:
        async for chunk in chunks:
            if file.tell() + len(chunk) > MAX_ARCHIVE_BYTES:
                raise InvalidRequest("the file is larger than any backup")
            await asyncio.to_thread(file.write, chunk)
    return path


def _read_authority(archive: Path) -> pki.Authority:
    certificate, key = (backup_archive.read_small_file(archive, name) for name in (CA_FILE, CA_KEY_FILE))
    try:
        return pki.load_authority(certificate, key, pki.utc_now())
    except pki.PkiError as error:
        raise InvalidRequest(f"the CA in the backup is unusable: {error}") from error
