"""This host's membership, as shared between the controller and the request handlers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.member_file import HostEpoch, Membership, MembershipFile, MembershipFileError

PAUSE_SECONDS = 30.0
FENCE_SECONDS = 5.0


class LocalMember:
    """Owns member.json, and lets request handlers signal the controller and wait for its progress.

    Attributes:
        membership: The contents of member.json, or None if the host is not in a cluster.
        problem: The reason that etcd is not running, or None.
        pausing: A request needs etcd stopped.
        epochs: Epochs that other hosts have announced, and that the controller has not yet processed.
        changed: Wakes the controller.

    Raises:
        MembershipFileError: member.json is invalid or belongs to another host name.
    """

    def __init__(self, host: str, file: MembershipFile) -> None:
        self._file = file
        self.membership = saved = file.load()
        if saved is not None and saved.host != host:
            raise MembershipFileError(
                f"this host is {saved.host} in cluster {saved.cluster_name}, but AWC_HOST is {host}: set "
                f"AWC_HOST back, or run remove_node -n {saved.host} first"
            )
        self.problem: str | None = None
        self.pausing = False
        self.epochs: list[HostEpoch] = []
        self.changed = asyncio.Event()
        self._data_in_use = True
        self._cycle_done = asyncio.Event()

    def save(self, membership: Membership | None) -> None:
        """Replace member.json, or delete the file if `membership` is None. Raises OSError."""
        if membership is None:
            self._file.remove()
        else:
            self._file.save(membership)
        self.membership = membership
        self.changed.set()

    def start_fresh(self, membership: Membership) -> None:
        """Switch to a new membership. The controller then archives etcd's data and restarts etcd.

        Raises:
            OSError: member.json cannot be written.
        """
        self.save(replace(membership, fresh=True))

    def end_cycle(self, problem: str | None, *, data_in_use: bool) -> None:
        """Store the results of a controller cycle, and wake the waiting requests.

        Args:
            problem: The reason that etcd is not running, or None.
            data_in_use: etcd or another `MemberAction` is running, so the database must not be copied.
        """
        self.problem, self._data_in_use = problem, data_in_use
        self._cycle_done.set()
        self._cycle_done.clear()

    async def wait_member(self, seconds: float) -> Membership:
        """Wait until the phase is `member`. Raises TimeoutError."""
        await self._wait(lambda: self.membership is not None and self.membership.phase == "member", seconds)
        assert self.membership is not None
        return self.membership

    async def adopt_epoch(self, other: HostEpoch) -> None:
        """If `other` has a newer epoch, pass it to the controller and wait until member.json has that epoch.

        The controller also stops the local etcd member and requests a replacement (see `decision.fencing`).

        Raises:
            RequestError: The new epoch was not saved within FENCE_SECONDS.
        """

        def adopted() -> bool:
            own = self.membership
            return own is None or own.cluster_uuid != other.cluster_uuid or own.epoch >= other.epoch

        if adopted():
            return
        self.epochs.append(other)
        self.changed.set()
        try:
            await self._wait(adopted, FENCE_SECONDS)
        except TimeoutError:
            raise RequestError("member.json cannot be written: see the host's log") from None

    @contextlib.asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Keep etcd stopped, so that its database can be copied. Supports one caller at a time.

        Raises:
            RequestError: etcd did not stop.
        """
        self.pausing = True
        self.changed.set()
        try:
            try:
                await self._wait(lambda: not self._data_in_use, PAUSE_SECONDS)
            except TimeoutError:
                raise RequestError(f"etcd did not stop within {PAUSE_SECONDS:g} s: see the log") from None
            yield
        finally:
            self.pausing = False
            self.changed.set()

    async def _wait(self, condition: Callable[[], bool], seconds: float) -> None:
        async with asyncio.timeout(seconds):
            while not condition():
                await self._cycle_done.wait()
