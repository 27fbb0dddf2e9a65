"""Classification of etcd and gRPC errors."""

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.etcd.errors import _BY_TEXT, Action, Refusal, classify_error

Code = grpc.StatusCode

# etcd 3.5 and 3.6: gRPC code, text without "etcdserver: ", action, whether a write may have happened.
TABLE = [
    (Code.INVALID_ARGUMENT, "key is not provided", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "key not found", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "value is provided", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "lease is provided", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "ttl is 0", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "too many operations in txn request", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "duplicate key given in txn request", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "invalid client api version", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "invalid sort option", Action.FATAL, False),
    (Code.OUT_OF_RANGE, "mvcc: required revision has been compacted", Action.FATAL, False),
    (Code.OUT_OF_RANGE, "mvcc: required revision is a future revision", Action.FATAL, False),
    (Code.RESOURCE_EXHAUSTED, "mvcc: database space exceeded", Action.OUTAGE, False),
    (Code.NOT_FOUND, "requested lease not found", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "lease already exists", Action.FATAL, False),
    (Code.OUT_OF_RANGE, "too large lease TTL", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "member ID already exist", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "Peer URLs already exists", Action.FATAL, False),
    (
        Code.FAILED_PRECONDITION,
        "re-configuration failed due to not enough started members",
        Action.FATAL,
        False,
    ),
    (Code.INVALID_ARGUMENT, "given member URLs are invalid", Action.FATAL, False),
    (Code.NOT_FOUND, "member not found", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "can only promote a learner member", Action.FATAL, False),
    (
        Code.FAILED_PRECONDITION,
        "can only promote a learner member which is in sync with leader",
        Action.FATAL,
        False,
    ),
    (Code.FAILED_PRECONDITION, "too many learner members in cluster", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "request is too large", Action.FATAL, False),
    (Code.RESOURCE_EXHAUSTED, "too many requests", Action.FAILOVER, False),
    (Code.FAILED_PRECONDITION, "root user does not exist", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "root user does not have root role", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "user name already exists", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "user name is empty", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "user name not found", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "role name already exists", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "role name not found", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "role name is empty", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "authentication failed, invalid user ID or password", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "permission not given", Action.FATAL, False),
    (Code.PERMISSION_DENIED, "permission denied", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "role is not granted to the user", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "permission is not granted to the role", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "authentication is not enabled", Action.FATAL, False),
    (Code.UNAUTHENTICATED, "invalid auth token", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "invalid auth management", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "revision of auth store is old", Action.FAILOVER, False),
    (Code.UNAVAILABLE, "no leader", Action.FAILOVER, False),
    (Code.FAILED_PRECONDITION, "not leader", Action.FAILOVER, False),
    (Code.UNAVAILABLE, "leader changed", Action.FAILOVER, True),
    (Code.UNAVAILABLE, "not capable", Action.FAILOVER, False),
    (Code.UNAVAILABLE, "server stopped", Action.FAILOVER, True),
    (Code.UNAVAILABLE, "request timed out", Action.FAILOVER, True),
    (Code.UNAVAILABLE, "request timed out, possibly due to previous leader failure", Action.FAILOVER, True),
    (Code.UNAVAILABLE, "request timed out, possibly due to connection lost", Action.FAILOVER, True),
    (
        Code.UNAVAILABLE,
        "request timed out, waiting for the applied index took too long",
        Action.FAILOVER,
        True,
    ),
    (Code.UNAVAILABLE, "unhealthy cluster", Action.FAILOVER, False),
    (Code.DATA_LOSS, "corrupt cluster", Action.OUTAGE, False),
    (Code.UNAVAILABLE, "rpc not supported for learner", Action.FAILOVER, False),
    (Code.FAILED_PRECONDITION, "bad leader transferee", Action.FATAL, False),
    (Code.UNAVAILABLE, "cluster version not found during downgrade", Action.FAILOVER, False),
    (Code.INVALID_ARGUMENT, "wrong downgrade target version format", Action.FATAL, False),
    (Code.INVALID_ARGUMENT, "invalid downgrade target version", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "cluster has a downgrade job in progress", Action.FATAL, False),
    (Code.FAILED_PRECONDITION, "no inflight downgrade job", Action.FATAL, False),
]


@pytest.mark.parametrize(("code", "text", "action", "unsure"), TABLE, ids=[row[1] for row in TABLE])
def test_known_etcd_errors(code: grpc.StatusCode, text: str, action: Action, unsure: bool) -> None:
    policy = classify_error(code, f"etcdserver: {text}")
    assert (policy.action, policy.may_have_happened) == (action, unsure)
    assert policy.live, "a text of etcd comes from a live endpoint"


def test_the_table_is_complete() -> None:
    assert {row[1] for row in TABLE} == set(_BY_TEXT)


@given(st.sampled_from(Code), st.text())
def test_unmapped_etcd_texts_are_an_outage(code: grpc.StatusCode, text: str) -> None:
    if text in _BY_TEXT:
        return
    policy = classify_error(code, f"etcdserver: {text}")
    assert (policy.action, policy.may_have_happened) == (Action.OUTAGE, True)


FAILOVER_CODES = {Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.INTERNAL, Code.UNIMPLEMENTED}
FATAL_CODES = {Code.UNAUTHENTICATED, Code.PERMISSION_DENIED}


@pytest.mark.parametrize("code", list(Code))
def test_transport_errors(code: grpc.StatusCode) -> None:
    policy = classify_error(code, "something happened")
    if code in FAILOVER_CODES:
        assert (policy.action, policy.live) == (Action.FAILOVER, False)
    elif code in FATAL_CODES:
        assert policy.action is Action.FATAL
    else:
        assert (policy.action, policy.may_have_happened) == (Action.OUTAGE, True)


def test_only_unsent_writes_are_certainly_unapplied() -> None:
    refused = classify_error(
        Code.UNAVAILABLE, "failed to connect to all addresses; last error: Connection refused"
    )
    assert (refused.action, refused.may_have_happened, refused.live) == (Action.FAILOVER, False, False)
    assert classify_error(Code.UNAVAILABLE, "Socket closed").may_have_happened
    assert classify_error(Code.DEADLINE_EXCEEDED, "Deadline Exceeded").may_have_happened


def test_refusals_that_callers_act_on() -> None:
    assert classify_error(
        Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
    ).refusal is (Refusal.COMPACTED)
    assert classify_error(Code.INVALID_ARGUMENT, "etcdserver: ttl is 0").refusal is Refusal.OTHER


@pytest.mark.parametrize(
    ("text", "action", "refusal"),
    [
        ("auth: permission denied", Action.FATAL, Refusal.PERMISSION_DENIED),
        ("auth: revision in header is old", Action.FAILOVER, Refusal.OTHER),
        ("auth: user name is empty", Action.FATAL, Refusal.OTHER),
        ("auth: something new", Action.OUTAGE, Refusal.OTHER),
    ],
)
def test_unprefixed_auth_errors(text: str, action: Action, refusal: Refusal) -> None:
    """Defragment returns these without etcd's prefix and with code UNKNOWN."""
    policy = classify_error(Code.UNKNOWN, text)
    assert (policy.action, policy.refusal) == (action, refusal)
