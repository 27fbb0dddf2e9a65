"""Asynchronous etcd client with deadlines and endpoint failover.

Reads fail over between endpoints until their deadline. A write that may have been applied is never retried:
the client raises `OutcomeUnknown`, and the caller reads the key to determine the result.

No library fits. python-etcd3 does not import with current protobuf, aetcd has neither TLS nor failover, and
etcd3aio stalls while a member is suspended.
"""

from __future__ import annotations

import asyncio
import copy
import random
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, Self, TypeVar

import grpc

from akv.etcd import etcd_pb2 as pb
from controlplane.base.backoff import Backoff, Clock, Deadline, Random
from controlplane.base.logging import get_logger
from controlplane.etcd.endpoints import (
    HAS_LEADER,
    CallFailed,
    CredentialsSource,
    Endpoint,
    EndpointPool,
    await_rpc,
)
from controlplane.etcd.errors import (
    Action,
    ErrorPolicy,
    OutcomeUnknown,
    Refusal,
    RequestRefused,
    StoreError,
    StoreUnavailable,
    classify_error,
)

CALL_SECONDS = 0.5
# Fraction of a read's timeout that one endpoint may use.
ATTEMPT_SHARE = 0.4
_SHORTEST_ATTEMPT = 0.005
# Seconds subtracted from each deadline, because gRPC and the event loop detect timeouts slightly late.
_DEADLINE_MARGIN = 0.01
_ENDPOINT_REMOVED = ErrorPolicy(Action.FAILOVER)
# etcd 3.5.30 can briefly deny an authorized user after a user change. A denied call has no effect, so it is
# attempted this many times, with backoff, before the denial is final.
_MAX_DENIALS = 5

log = get_logger("etcd-client")


class Response(Protocol):
    """Any etcd response."""

    @property
    def header(self) -> pb.ResponseHeader:
        """The responding member and its revision."""


Q = TypeVar("Q")
R = TypeVar("R", bound=Response)
Rpc = Callable[[Endpoint], grpc.aio.UnaryUnaryMultiCallable[Q, R]]


class _AttemptFailed(Exception):
    """One attempt on one endpoint failed."""

    def __init__(self, endpoint: Endpoint, policy: ErrorPolicy, text: str) -> None:
        super().__init__(f"{endpoint.address}: {text}")
        self.policy = policy
        self.text = text

    @property
    def denied(self) -> bool:
        return self.policy.refusal is Refusal.PERMISSION_DENIED


class EtcdClient:
    """Client of one etcd cluster. Create it inside the event loop and close it with `async with`.

    Args:
        endpoints: `host:port` addresses or client URLs.
        call_seconds: Default timeout of a call. A method's `seconds` argument overrides it.
        credentials: Called for each new channel to get TLS credentials. None means plaintext.
        clock: Monotonic clock.
        uniform: Source of jitter in [0, 1).

    Raises:
        ValueError: `endpoints` is empty or has a malformed address.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        call_seconds: float = CALL_SECONDS,
        credentials: CredentialsSource | None = None,
        clock: Clock = time.monotonic,
        uniform: Random = random.random,
    ) -> None:
        self.call_seconds = call_seconds
        self.cluster_id: int | None = None
        self.clock = clock
        self.uniform = uniform
        self.credentials = credentials
        self.pool = EndpointPool(endpoints, credentials, uniform)
        self._dedicated: set[EndpointPool] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all channels. Close this client's leases and watches first."""
        await self.pool.close()

    def with_timeout(self, seconds: float) -> EtcdClient:
        """Return a client with another default timeout, which shares the channels and needs no `close`."""
        client = copy.copy(self)
        client.call_seconds = seconds
        return client

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Canonical `host:port` of the endpoints in use."""
        return self.pool.addresses

    def set_endpoints(self, endpoints: Sequence[str]) -> None:
        """Replace the endpoints, also for leases and watches.

        Raises:
            ValueError: `endpoints` is empty or has a malformed address.
        """
        self.pool.replace(endpoints)
        for pool in self._dedicated:
            pool.replace(endpoints)

    def avoid_current(self) -> None:
        """Prefer another endpoint, because the current endpoint returned stale data."""
        self.pool.avoid(self.pool.candidates()[0])

    def open_pool(self) -> EndpointPool:
        """Open a pool of separate channels that tracks `set_endpoints`. Release it with `close_pool`."""
        pool = EndpointPool(self.endpoints, self.credentials, self.uniform)
        self._dedicated.add(pool)
        return pool

    async def close_pool(self, pool: EndpointPool) -> None:
        self._dedicated.discard(pool)
        await pool.close()

    async def range(
        self,
        key: bytes,
        range_end: bytes = b"",
        *,
        limit: int = 0,
        revision: int = 0,
        seconds: float | None = None,
    ) -> pb.RangeResponse:
        """Read a key or a range of keys linearizably. Raises like `read`.

        Args:
            key: The first key.
            range_end: Exclusive end of the range. Empty reads only `key`.
            limit: Maximum number of keys, or 0 for all.
            revision: Revision to read at, or 0 for the latest.
            seconds: Overrides the default deadline.
        """
        request = pb.RangeRequest(key=key, range_end=range_end, limit=limit, revision=revision)
        return await self.read(lambda e: e.kv.Range, request, seconds)

    async def get(self, key: bytes, *, seconds: float | None = None) -> pb.KeyValue | None:
        """Read one key linearizably. Returns None if it does not exist. Raises like `read`."""
        response = await self.range(key, seconds=seconds)
        return response.kvs[0] if response.kvs else None

    async def txn(
        self,
        compare: Iterable[pb.Compare],
        success: Sequence[pb.RequestOp],
        failure: Sequence[pb.RequestOp] = (),
        *,
        seconds: float | None = None,
    ) -> pb.TxnResponse:
        """Run a transaction, with the retry rules of `read` if it is read-only and of `write` otherwise.

        Args:
            compare: Conditions, from `controlplane.etcd.kv`.
            success: The operations to run if all conditions are true.
            failure: The operations to run otherwise.
            seconds: Overrides the default deadline.

        Returns:
            etcd's response, in which `succeeded` is True if the `success` operations ran.

        Raises:
            StoreUnavailable: Nothing was applied.
            OutcomeUnknown: A transaction that writes may have been applied.
            RequestRefused: etcd rejected the transaction.
        """
        request = pb.TxnRequest(compare=compare, success=success, failure=failure)
        if all(op.WhichOneof("request") == "request_range" for op in (*success, *failure)):
            return await self.read(lambda e: e.kv.Txn, request, seconds)
        return await self.write(lambda e: e.kv.Txn, request, seconds)

    async def read(self, rpc: Rpc[Q, R], request: Q, seconds: float | None = None) -> R:
        """Make an idempotent call, failing over between endpoints until the deadline.

        Raises:
            StoreUnavailable: No endpoint responded in time.
            RequestRefused: etcd rejected the request.
        """
        total = seconds or self.call_seconds
        return await self._call(rpc, request, total, total * ATTEMPT_SHARE, is_write=False)

    async def write(
        self, rpc: Rpc[Q, R], request: Q, seconds: float | None = None, *, at: str | None = None
    ) -> R:
        """Make a call at most once, retrying only attempts that certainly had no effect.

        Args:
            rpc: Selects the stub method on an endpoint.
            request: The request message.
            seconds: Overrides the default deadline.
            at: Use only this endpoint.

        Raises:
            StoreUnavailable: The write was not applied.
            OutcomeUnknown: The write may have been applied.
            RequestRefused: etcd rejected the request.
            KeyError: `at` is not one of the client's endpoints.
        """
        total = seconds or self.call_seconds
        return await self._call(rpc, request, total, total, is_write=True, at=at)

    async def _call(
        self,
        rpc: Rpc[Q, R],
        request: Q,
        total: float,
        attempt_seconds: float,
        *,
        is_write: bool,
        at: str | None = None,
    ) -> R:
        """Try the endpoints round-robin, backing off after each permission denial or complete round."""
        deadline = Deadline(max(total - _DEADLINE_MARGIN, 0.5 * total), self.clock)
        backoff = Backoff(0.03, 0.2, uniform=self.uniform)
        last_error: StoreError = StoreUnavailable(f"etcd gave no answer in {total} s; last: no attempt")
        denied = 0
        while True:
            paused = False
            for endpoint in [self.pool.get(at)] if at is not None else self.pool.candidates():
                remaining = deadline.remaining()
                if remaining < _SHORTEST_ATTEMPT:
                    raise last_error
                try:
                    response = await self._attempt(endpoint, rpc, request, min(remaining, attempt_seconds))
                except _AttemptFailed as failed:
                    denied += failed.denied
                    if paused := failed.denied and denied < _MAX_DENIALS:
                        last_error = RequestRefused(failed.policy.refusal, str(failed))
                        await asyncio.sleep(min(backoff.next(), deadline.remaining()))
                        continue
                    self._raise_if_final(failed, is_write)
                    last_error = StoreUnavailable(f"etcd gave no answer in {total} s; last: {failed}")
                else:
                    self.pool.mark_healthy(endpoint)
                    return response
            if not paused:
                await asyncio.sleep(min(backoff.next(), deadline.remaining()))

    async def call_member(self, address: str, rpc: Rpc[Q, R], request: Q, seconds: float) -> R:
        """Make a single attempt on the member at `address`, with a timeout of `seconds`.

        Raises:
            StoreUnavailable: The member did not respond, or cannot serve the call now.
            RequestRefused: etcd rejected the request.
            KeyError: `address` is not one of the client's endpoints.
        """
        endpoint = self.pool.get(address)
        try:
            return await self._attempt(endpoint, rpc, request, seconds)
        except _AttemptFailed as failed:
            if failed.policy.action is Action.FATAL:
                raise RequestRefused(failed.policy.refusal, str(failed)) from failed
            raise StoreUnavailable(str(failed)) from failed

    async def _attempt(self, endpoint: Endpoint, rpc: Rpc[Q, R], request: Q, seconds: float) -> R:
        if endpoint.closed:
            raise _AttemptFailed(endpoint, _ENDPOINT_REMOVED, "endpoint was removed")
        try:
            response = await await_rpc(rpc(endpoint)(request, timeout=seconds, metadata=HAS_LEADER))
        except CallFailed as failed:
            policy = classify_error(failed.code, failed.text)
            if not policy.live:
                self.pool.quarantine(endpoint)
            raise _AttemptFailed(endpoint, policy, failed.text) from None
        self._track_cluster_id(endpoint, response.header)
        return response

    def _raise_if_final(self, failed: _AttemptFailed, is_write: bool) -> None:
        """Raise if the call must not be retried."""
        policy = failed.policy
        if policy.action is Action.FATAL:
            raise RequestRefused(policy.refusal, str(failed)) from failed
        if is_write and policy.may_have_happened:
            raise OutcomeUnknown(f"etcd write without an answer: {failed}") from failed
        if policy.action is Action.OUTAGE:
            raise StoreUnavailable(str(failed)) from failed

    def _track_cluster_id(self, endpoint: Endpoint, header: pb.ResponseHeader) -> None:
        if header.cluster_id == 0:  # some maintenance calls answer with an empty header
            return
        if self.cluster_id is not None and header.cluster_id != self.cluster_id:
            log.warning(
                "etcd cluster id changed",
                endpoint=endpoint.address,
                before=f"{self.cluster_id:x}",
                now=f"{header.cluster_id:x}",
            )
        self.cluster_id = header.cluster_id
