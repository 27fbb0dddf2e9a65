"""Store exceptions and the classification of etcd errors.

Each error is retried on another endpoint, reported as an outage, or reported as a refusal. Unknown errors
count as outages, which is the safe choice with newer etcd versions.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum

import grpc

ETCD_PREFIX = "etcdserver: "


class Action(Enum):
    """The client's reaction to an error."""

    FAILOVER = "retry elsewhere"
    OUTAGE = "outage"
    FATAL = "fatal"


class Refusal(StrEnum):
    """Reasons for a rejected request that callers can handle. OTHER indicates a bug or misconfiguration."""

    COMPACTED = "compacted"
    FUTURE_REVISION = "future revision"
    LEASE_NOT_FOUND = "lease not found"
    LEASE_EXISTS = "lease exists"
    MEMBER_NOT_FOUND = "member not found"
    MEMBER_EXISTS = "member exists"
    PEER_URL_EXISTS = "peer URL exists"
    NOT_ENOUGH_STARTED = "not enough started members"
    NOT_A_LEARNER = "not a learner"
    LEARNER_NOT_READY = "learner not ready"
    TOO_MANY_LEARNERS = "too many learners"
    PERMISSION_DENIED = "permission denied"
    NAME_EXISTS = "name exists"
    USER_NOT_FOUND = "user not found"
    ROLE_NOT_GRANTED = "role not granted"
    OTHER = "other"


class StoreError(Exception):
    """Base class of etcd errors."""


class StoreUnavailable(StoreError):
    """Outage: no endpoint gave a usable answer within the deadline. Nothing was written."""


class OutcomeUnknown(StoreError):
    """A write was sent but not acknowledged. Read the key to determine whether the write was applied."""


class RequestRefused(StoreError):
    """etcd rejected the request."""

    def __init__(self, refusal: Refusal, text: str) -> None:
        super().__init__(text)
        self.refusal = refusal


@dataclass(frozen=True, slots=True)
class ErrorPolicy:
    """Classification of an error.

    Attributes:
        may_have_happened: A write may have been applied.
        live: The endpoint responded, so it should not be quarantined.
    """

    action: Action
    may_have_happened: bool = False
    live: bool = True
    refusal: Refusal = Refusal.OTHER


_RETRY = ErrorPolicy(Action.FAILOVER)
_RETRY_UNSURE = ErrorPolicy(Action.FAILOVER, may_have_happened=True)
_OUTAGE = ErrorPolicy(Action.OUTAGE)
_UNMAPPED = ErrorPolicy(Action.OUTAGE, may_have_happened=True)
_FATAL = ErrorPolicy(Action.FATAL)
_DEAD = ErrorPolicy(Action.FAILOVER, live=False)
_DEAD_UNSURE = ErrorPolicy(Action.FAILOVER, may_have_happened=True, live=False)


def _refused(refusal: Refusal) -> ErrorPolicy:
    return ErrorPolicy(Action.FATAL, refusal=refusal)


# Policies are keyed by error message without ETCD_PREFIX, because etcd uses one gRPC code for many
# conditions.
_BY_TEXT: dict[str, ErrorPolicy] = {
    # This endpoint cannot serve the call now, but another endpoint may succeed.
    "no leader": _RETRY,
    "not leader": _RETRY,
    "not capable": _RETRY,
    "too many requests": _RETRY,
    "unhealthy cluster": _RETRY,
    "rpc not supported for learner": _RETRY,
    "revision of auth store is old": _RETRY,
    "cluster version not found during downgrade": _RETRY,
    # These errors are retryable, but etcd may already have proposed the write.
    "leader changed": _RETRY_UNSURE,
    "server stopped": _RETRY_UNSURE,
    "request timed out": _RETRY_UNSURE,
    "request timed out, possibly due to previous leader failure": _RETRY_UNSURE,
    "request timed out, possibly due to connection lost": _RETRY_UNSURE,
    "request timed out, waiting for the applied index took too long": _RETRY_UNSURE,
    # These conditions affect the whole cluster, so failing over would not help.
    "mvcc: database space exceeded": _OUTAGE,
    "corrupt cluster": _OUTAGE,
    # Refusals that callers handle.
    "mvcc: required revision has been compacted": _refused(Refusal.COMPACTED),
    "mvcc: required revision is a future revision": _refused(Refusal.FUTURE_REVISION),
    "requested lease not found": _refused(Refusal.LEASE_NOT_FOUND),
    "lease already exists": _refused(Refusal.LEASE_EXISTS),
    "member not found": _refused(Refusal.MEMBER_NOT_FOUND),
    "member ID already exist": _refused(Refusal.MEMBER_EXISTS),
    "Peer URLs already exists": _refused(Refusal.PEER_URL_EXISTS),
    "re-configuration failed due to not enough started members": _refused(Refusal.NOT_ENOUGH_STARTED),
    "can only promote a learner member": _refused(Refusal.NOT_A_LEARNER),
    "can only promote a learner member which is in sync with leader": _refused(Refusal.LEARNER_NOT_READY),
    "too many learner members in cluster": _refused(Refusal.TOO_MANY_LEARNERS),
    "permission denied": _refused(Refusal.PERMISSION_DENIED),
    # Invalid requests and access control errors.
    "key is not provided": _FATAL,
    "key not found": _FATAL,
    "value is provided": _FATAL,
    "lease is provided": _FATAL,
    "ttl is 0": _FATAL,
    "too many operations in txn request": _FATAL,
    "duplicate key given in txn request": _FATAL,
    "invalid client api version": _FATAL,
    "invalid sort option": _FATAL,
    "too large lease TTL": _FATAL,
    "given member URLs are invalid": _FATAL,
    "request is too large": _FATAL,
    "root user does not exist": _FATAL,
    "root user does not have root role": _FATAL,
    "user name already exists": _refused(Refusal.NAME_EXISTS),
    "user name is empty": _FATAL,
    "user name not found": _refused(Refusal.USER_NOT_FOUND),
    "role is not granted to the user": _refused(Refusal.ROLE_NOT_GRANTED),
    "role name already exists": _refused(Refusal.NAME_EXISTS),
    "role name not found": _FATAL,
    "role name is empty": _FATAL,
    "authentication failed, invalid user ID or password": _FATAL,
    "permission not given": _FATAL,
    "permission is not granted to the role": _FATAL,
    "authentication is not enabled": _FATAL,
    "invalid auth token": _FATAL,
    "invalid auth management": _FATAL,
    "bad leader transferee": _FATAL,
    "wrong downgrade target version format": _FATAL,
    "invalid downgrade target version": _FATAL,
    "cluster has a downgrade job in progress": _FATAL,
    "no inflight downgrade job": _FATAL,
}

# Some calls, such as Defragment, return auth errors without the prefix and with code UNKNOWN.
_BY_BARE_TEXT: dict[str, ErrorPolicy] = {
    "auth: permission denied": _refused(Refusal.PERMISSION_DENIED),
    "auth: revision in header is old": _RETRY,
    "auth: user name is empty": _FATAL,
}

# Transport errors, timeouts and servers that are not etcd.
_BY_CODE: dict[grpc.StatusCode, ErrorPolicy] = {
    grpc.StatusCode.UNAVAILABLE: _DEAD_UNSURE,
    grpc.StatusCode.DEADLINE_EXCEEDED: _DEAD_UNSURE,
    grpc.StatusCode.CANCELLED: _DEAD_UNSURE,
    grpc.StatusCode.INTERNAL: _DEAD_UNSURE,
    grpc.StatusCode.UNIMPLEMENTED: ErrorPolicy(Action.FAILOVER, live=False),
    grpc.StatusCode.UNAUTHENTICATED: _FATAL,
    grpc.StatusCode.PERMISSION_DENIED: _refused(Refusal.PERMISSION_DENIED),
}

# gRPC reports these errors only before sending the request, so even a write is safe to retry.
_NEVER_SENT = ("failed to connect to all addresses", "errors resolving", "DNS resolution failed")


def classify_error(code: grpc.StatusCode, details: str) -> ErrorPolicy:
    """Return the policy for any gRPC status."""
    if details.startswith(ETCD_PREFIX):
        return _BY_TEXT.get(details.removeprefix(ETCD_PREFIX), _UNMAPPED)
    if details in _BY_BARE_TEXT:
        return _BY_BARE_TEXT[details]
    if code is grpc.StatusCode.UNAVAILABLE and details.startswith(_NEVER_SENT):
        return _DEAD
    return _BY_CODE.get(code, _UNMAPPED)
