"""Building blocks of etcd transactions: ranges, compares and operations."""

from __future__ import annotations

from akv.etcd import etcd_pb2 as pb


def prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive `range_end` that selects all keys with `prefix`."""
    stripped = prefix.rstrip(b"\xff")
    if not stripped:
        return b"\0"
    return stripped[:-1] + bytes([stripped[-1] + 1])


def get(key: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key))


def get_prefix(prefix: bytes) -> pb.RequestOp:
    """Read all keys with `prefix`, in key order."""
    return pb.RequestOp(request_range=pb.RangeRequest(key=prefix, range_end=prefix_end(prefix)))


def count_prefix(prefix: bytes) -> pb.RequestOp:
    """Count the keys with `prefix` without reading them."""
    request = pb.RangeRequest(key=prefix, range_end=prefix_end(prefix), count_only=True)
    return pb.RequestOp(request_range=request)


def put(key: bytes, value: bytes, lease: int = 0) -> pb.RequestOp:
    """Write one key. If `lease` is set, etcd deletes the key when the lease expires or is revoked."""
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))


def delete(key: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))


def delete_prefix(prefix: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=prefix, range_end=prefix_end(prefix)))


def absent(key: bytes) -> pb.Compare:
    """True while the key does not exist."""
    return created_at(key, 0)


def present(key: bytes) -> pb.Compare:
    """True while the key exists."""
    return pb.Compare(result=pb.Compare.GREATER, target=pb.Compare.CREATE, key=key, create_revision=0)


def created_at(key: bytes, revision: int) -> pb.Compare:
    """True while the key's create revision is `revision`. A missing key has revision 0."""
    return pb.Compare(result=pb.Compare.EQUAL, target=pb.Compare.CREATE, key=key, create_revision=revision)


def unchanged(key: bytes, mod_revision: int) -> pb.Compare:
    """True while the key was last written at `mod_revision`. A missing key has revision 0."""
    return pb.Compare(result=pb.Compare.EQUAL, target=pb.Compare.MOD, key=key, mod_revision=mod_revision)


def as_read(key: bytes, pair: pb.KeyValue | None) -> pb.Compare:
    """True while the key is unchanged since a read returned `pair`, which is None for a missing key."""
    return unchanged(key, pair.mod_revision if pair is not None else 0)


def not_newer(key: bytes, revision: int) -> pb.Compare:
    """True while the key was not written after `revision`."""
    return pb.Compare(result=pb.Compare.LESS, target=pb.Compare.MOD, key=key, mod_revision=revision + 1)


def has_lease(key: bytes, lease: int) -> pb.Compare:
    """True while the key is attached to this lease."""
    return pb.Compare(result=pb.Compare.EQUAL, target=pb.Compare.LEASE, key=key, lease=lease)


def prefix_not_newer(prefix: bytes, revision: int) -> pb.Compare:
    """True while no key below `prefix` was written after `revision`."""
    return pb.Compare(
        result=pb.Compare.LESS,
        target=pb.Compare.MOD,
        key=prefix,
        range_end=prefix_end(prefix),
        mod_revision=revision + 1,
    )
