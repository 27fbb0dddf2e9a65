"""Every way that a gateway certificate, valid or revoked, could read private records or harm etcd."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any

import grpc
import pytest
import pytest_asyncio

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd import kv, schema
from controlplane.etcd.access import GATEWAY_ROLE, GUARD_KEY, add_user, enable_access_control, remove_user
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.lease import Lease
from controlplane.security.pki import Role
from controlplane.security.tls_channel import TLS_OPTIONS, channel_credentials
from tests.support.store_keys import private_prefixes
from tests.support.tls_etcd import HOST, TlsEtcd, run_tls_etcd

SECONDS = 60.0
SECRET = b"a private value"
# Sorts last, so every open-ended watch receives it.
LAST_KEY = b"/targets/~last"
DENIALS = ("permission denied", "user name not found", "user not found", "authentication failed")
STARTS = (b"", b"\0", b"/", b"/cluster", b"/cluster/", b"/cluster/x", b"/targets/", schema.LEADER_KEY)
ENDS = (b"", b"\0", b"\0\0", b"/", b"/cluster0", b"/targets0", b"\xff")


@dataclass
class Intruder:
    """A gateway's connection, and a host's view of the same etcd."""

    channel: grpc.aio.Channel
    root: EtcdClient
    lease: Lease
    revision: int

    async def call(self, method: str, request: bytes) -> bytes | None:
        """Return the first response, or None if etcd denies the call."""
        call = self._open(method, request)
        try:
            return bytes(await call.read())
        except grpc.aio.AioRpcError as error:
            if not any(text in str(error.details()) for text in DENIALS):
                raise
            return None
        finally:
            call.cancel()

    async def watch(self, key: bytes, end: bytes) -> bytes:
        """Return everything that a watch delivers from the first revision up to LAST_KEY."""
        create = pb.WatchCreateRequest(key=key, range_end=end, start_revision=1).SerializeToString()
        request = field(1, create + field(6, 1))  # prev_kv
        call = self._open("etcdserverpb.Watch/Watch", request)
        try:
            received = bytes(await call.read())
            if pb.WatchResponse.FromString(received).canceled or not (end == b"\0" or key < LAST_KEY < end):
                return received
            while LAST_KEY not in received:
                received += await call.read()
            return received
        finally:
            call.cancel()

    def _open(self, method: str, request: bytes) -> Any:
        stub: Any = self.channel.stream_stream(f"/{method}")
        return stub(iter([request]), timeout=SECONDS)


def field(number: int, value: int | bytes) -> bytes:
    """Encode a protobuf field that our subset of etcd's API lacks."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsEtcd]:
    with run_tls_etcd(tmp_path_factory.mktemp("etcd")) as running:
        yield running


@pytest_asyncio.fixture(params=["valid", "revoked"])
async def intruder(etcd: TlsEtcd, request: pytest.FixtureRequest) -> AsyncIterator[Intruder]:
    credentials = channel_credentials(etcd.authority.issue(Role.GATEWAY, "pod-1").load())
    target = etcd.client_url.removeprefix("https://")
    async with etcd.client(etcd.host_files, SECONDS) as root:
        await enable_access_control(root, HOST)
        await add_user(root, "pod-1", GATEWAY_ROLE)
        if request.param == "revoked":
            await remove_user(root, "pod-1")
        lease = await Lease.grant(root, 600)
        await root.txn([], [kv.put(key, SECRET, lease.id) for key in private_prefixes() - {GUARD_KEY}])
        revision = (await root.txn([], [kv.put(LAST_KEY, b"")])).header.revision
        async with grpc.aio.secure_channel(target, credentials, TLS_OPTIONS) as channel:
            yield Intruder(channel, root, lease, revision)
        await lease.close()


async def test_no_watch_delivers_a_private_record(intruder: Intruder) -> None:
    """Threat model: a gateway cannot read models, their secrets or certificates from etcd."""
    shapes = [(key, end) for key in STARTS for end in ENDS]
    received = await asyncio.gather(*(intruder.watch(key, end) for key, end in shapes))
    assert [shape for shape, data in zip(shapes, received, strict=True) if SECRET in data] == []


async def test_no_range_or_transaction_returns_a_private_record(intruder: Intruder) -> None:
    """Threat model: a gateway cannot read models, their secrets or certificates from etcd."""
    requests = []
    for key, end in ((key, end) for key in STARTS[1:] for end in ENDS):
        for revision in (0, intruder.revision):
            read = pb.RangeRequest(key=key, range_end=end, revision=revision).SerializeToString()
            success, failure = field(2, field(1, read)), field(3, field(1, read))
            never = pb.TxnRequest(compare=[kv.absent(LAST_KEY)]).SerializeToString()
            requests += [("Range", read), ("Range", read + field(7, 1))]  # serializable
            requests += [("Txn", success), ("Txn", never + failure), ("Txn", field(2, field(4, success)))]
    responses = await asyncio.gather(
        *(intruder.call(f"etcdserverpb.KV/{method}", request) for method, request in requests)
    )
    assert not any(SECRET in response for response in responses if response is not None)


async def test_everything_else_is_denied(intruder: Intruder) -> None:
    """Threat model: a gateway cannot write to etcd, or call an administrative RPC."""
    key, lease = schema.LEADER_KEY, field(1, intruder.lease.id)
    member = (await intruder.root.range(b"/")).header.member_id
    guess = pb.Compare(key=key, target=pb.Compare.VALUE, value=SECRET).SerializeToString()
    open_ended = pb.Compare(key=b"/cluster/", range_end=b"\0").SerializeToString()
    put, delete = field(1, key) + field(4, 1), field(1, key) + field(3, 1)  # both with prev_kv
    calls = [
        *(("KV/Txn", field(1, compare)) for compare in (guess, open_ended)),
        *(("KV/Txn", field(2, field(4, nested))) for nested in (field(1, guess), field(2, field(2, put)))),
        ("KV/Put", put),
        ("KV/DeleteRange", delete),
        ("KV/Compact", field(1, intruder.revision)),
        ("Lease/LeaseRevoke", lease),
        ("Lease/LeaseKeepAlive", lease),
        ("Lease/LeaseTimeToLive", lease + field(2, 1)),  # with its keys
        ("Lease/LeaseLeases", b""),
        ("Cluster/MemberAdd", field(1, b"https://127.0.0.1:1") + field(2, 1)),
        ("Cluster/MemberUpdate", field(1, member) + field(2, b"https://127.0.0.1:1")),
        *((f"Cluster/{name}", field(1, member)) for name in ("MemberRemove", "MemberPromote")),
        *(("Maintenance/Alarm", field(1, action) + field(3, pb.NOSPACE)) for action in (1, 2)),
        *((f"Maintenance/{name}", b"") for name in ("Snapshot", "Defragment", "Hash", "HashKV", "Downgrade")),
        ("Maintenance/MoveLeader", field(1, member)),
        *((f"Auth/{name}", b"") for name in ("AuthDisable", "UserList", "RoleList")),
        *((f"Auth/{name}", field(1, b"root")) for name in ("UserGet", "RoleGet", "Authenticate")),
        ("Auth/UserChangePassword", field(1, b"root") + field(2, b"password")),
        ("Auth/UserGrantRole", field(1, b"pod-1") + field(2, b"root")),
    ]
    calls = [(f"etcdserverpb.{method}", request) for method, request in calls]
    calls += [("v3electionpb.Election/Leader", field(1, schema.FLEET_PREFIX.rstrip(b"/")))]
    calls += [("v3lockpb.Lock/Unlock", field(1, key))]
    assert [method for method, request in calls if await intruder.call(method, request) is not None] == []
    assert await intruder.root.get(key) is not None


async def test_the_lease_of_a_candidate_cannot_be_found(intruder: Intruder) -> None:
    """Until it holds the leader key, anyone who knows its ID can revoke it."""
    await intruder.lease.close()
    candidate = await Lease.grant(intruder.root, 60)
    try:
        assert await intruder.call("etcdserverpb.Lease/LeaseLeases", b"") is None
        own = await intruder.call("etcdserverpb.Lease/LeaseGrant", field(1, 60))
        assert own is not None
        assert abs(pb.LeaseGrantResponse.FromString(own).id - candidate.id) > 1 << 20
    finally:
        await candidate.close()
