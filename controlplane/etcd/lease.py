"""etcd leases. Keep-alives use dedicated channels, so that other calls cannot delay them."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Sequence
from itertools import islice

from akv.etcd import etcd_pb2 as pb
from controlplane.base.backoff import Backoff
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.endpoints import HAS_LEADER, CallFailed, Endpoint, await_rpc
from controlplane.etcd.errors import Action, Refusal, RequestRefused, StoreError, classify_error

BULK_CALL_SECONDS = 60.0
PARALLEL_REVOCATIONS = 64
# If a renewal is unanswered after this many seconds, the renewal is also sent to the next endpoint.
HEDGE_SECONDS = 0.5

log = get_logger("etcd-lease")


class Lease:
    """A lease that is renewed in the background every third of its TTL.

    The lease is lost permanently once etcd reports it as expired or revoked, or `remaining()` reaches zero.

    `ttl` is in seconds, counted from `sent`, the monotonic time of the grant request.
    """

    def __init__(self, client: EtcdClient, lease_id: int, ttl: float, sent: float) -> None:
        self.id = lease_id
        self.ttl = ttl
        self._client = client
        self._pool = client.open_pool()
        self._valid_until = sent + ttl
        self._lost = False
        self._task = asyncio.create_task(self._keep_alive(), name=f"etcd-lease-{lease_id:x}")

    @classmethod
    async def grant(cls, client: EtcdClient, ttl: int, *, seconds: float | None = None) -> Lease:
        """Create a lease of `ttl` seconds and keep it alive until `close`.

        Raises:
            StoreError: The grant failed. If etcd created the lease anyway, the lease expires after `ttl`.
        """
        sent = client.clock()
        # Choose a random ID, because the IDs that etcd generates are predictable. Any client that guessed the
        # ID could claim it first, or revoke the lease before a key is attached.
        request = pb.LeaseGrantRequest(ttl=ttl, id=secrets.randbits(63))
        response = await client.write(lambda e: e.lease.LeaseGrant, request, seconds)
        return cls(client, response.id, float(response.ttl), sent)

    @property
    def lost(self) -> bool:
        """True if the lease was closed or revoked, or may have expired."""
        return self._lost or self.remaining() <= 0

    def remaining(self) -> float:
        """Return a lower bound on the seconds left, measured from sending the last successful renewal."""
        if self._lost:
            return 0.0
        return max(0.0, self._valid_until - self._client.clock())

    async def close(self, *, revoke: bool = True) -> None:
        """Stop renewing. With `revoke`, also delete the lease and its keys immediately."""
        await cancel_and_wait(self._task)
        await self._client.close_pool(self._pool)
        if revoke and not self._lost:
            # Ignore a failed revocation, because the lease then expires after its TTL.
            with contextlib.suppress(StoreError):
                await self._client.write(lambda e: e.lease.LeaseRevoke, pb.LeaseRevokeRequest(id=self.id))
        self._lost = True

    async def _keep_alive(self) -> None:
        while not self._lost:
            await asyncio.sleep(self.ttl / 3)
            await self._renew()

    async def _renew(self) -> None:
        """Try the endpoints in turn until one responds or the lease expires.

        A slow attempt is not cancelled when the next attempt starts. On a busy host every attempt is slow, so
        cancelling would prevent all renewals.
        """
        backoff = Backoff(0.05, 0.4, uniform=self._client.uniform)
        attempts: set[asyncio.Task[bool]] = set()
        try:
            while True:
                for endpoint in self._pool.candidates():
                    if self.remaining() <= 0:
                        self._mark_lost("no renewal was answered in time")
                        return
                    attempts.add(asyncio.create_task(self._renew_at(endpoint)))
                    finished, attempts = await asyncio.wait(
                        attempts, timeout=HEDGE_SECONDS, return_when=asyncio.FIRST_COMPLETED
                    )
                    if any(attempt.result() for attempt in finished):
                        return
                await asyncio.sleep(min(backoff.next(), self.remaining()))
        finally:
            await cancel_and_wait(*attempts)

    async def _renew_at(self, endpoint: Endpoint) -> bool:
        """Attempt one renewal. Returns False if another endpoint should be tried."""
        if endpoint.closed:
            return False
        sent = self._client.clock()
        try:
            granted = await await_rpc(self._send_keep_alive(endpoint))
        except CallFailed as failed:
            policy = classify_error(failed.code, failed.text)
            if policy.action is Action.FATAL:
                self._mark_lost(failed.text)
                return True
            if not policy.live:
                self._pool.quarantine(endpoint)
            return False
        self._pool.mark_healthy(endpoint)
        if granted <= 0:
            self._mark_lost("expired or revoked in etcd")
        else:
            self._valid_until = sent + granted
        return True

    async def _send_keep_alive(self, endpoint: Endpoint) -> float:
        """Send one keep-alive and return the granted TTL in seconds, or 0 if the lease no longer exists."""
        call = endpoint.lease.LeaseKeepAlive(
            iter([pb.LeaseKeepAliveRequest(id=self.id)]),
            timeout=self.remaining(),
            metadata=HAS_LEADER,
        )
        async for response in call:
            return float(response.ttl)
        return 0.0

    def _mark_lost(self, reason: str) -> None:
        if not self._lost:
            log.warning("etcd lease lost", lease=f"{self.id:x}", reason=reason)
            self._lost = True


async def revoke_other_leases(client: EtcdClient, keys: Sequence[bytes]) -> None:
    """Revoke every lease that is not attached to any of `keys`.

    Raises:
        StoreError: A call failed, or took more than `BULK_CALL_SECONDS`. Some leases may be revoked already.
    """
    listed = await client.read(lambda e: e.lease.LeaseLeases, pb.LeaseLeasesRequest(), BULK_CALL_SECONDS)
    own = {pair.lease for key in keys if (pair := await client.get(key)) is not None}
    foreign = (pb.LeaseRevokeRequest(id=lease.id) for lease in listed.leases if lease.id not in own)
    log.info("revoking foreign etcd leases", leases=len(listed.leases) - len(own))
    while batch := list(islice(foreign, PARALLEL_REVOCATIONS)):
        calls = (client.read(lambda e: e.lease.LeaseRevoke, request, BULK_CALL_SECONDS) for request in batch)
        for error in await asyncio.gather(*calls, return_exceptions=True):
            expired = isinstance(error, RequestRefused) and error.refusal is Refusal.LEASE_NOT_FOUND
            if isinstance(error, Exception) and not expired:
                raise error
