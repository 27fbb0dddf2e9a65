"""Issued certificate names and unused join tokens, stored under `/akv/pki/`, which gateways cannot read.

A name is bound to one role permanently, because etcd identifies callers by name alone. Tokens are stored as
hashes. Functions raise `StoreError` if etcd fails or a record is invalid.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from urllib.parse import quote, unquote

from pydantic import FiniteFloat

from akv.etcd import etcd_pb2 as pb
from controlplane.base.backoff import Attempts
from controlplane.etcd import codec, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import OutcomeUnknown, StoreUnavailable
from controlplane.etcd.writes import put_if_changed, try_txn
from controlplane.model.cards import NonEmptyStr

PKI_PREFIX = schema.PRIVATE_PREFIX + b"pki/"
NAMES_PREFIX = PKI_PREFIX + b"names/"
TOKENS_PREFIX = PKI_PREFIX + b"tokens/"
_MAX_ATTEMPTS = 4


@dataclass(frozen=True, slots=True)
class NameRecord:
    """The latest certificate issued to a name.

    Attributes:
        serial: Certificate serial number in hexadecimal.
        expires: Expiry in Unix seconds.
        revoked: All certificates with this name are rejected, and the name is never issued again.
        issued: Time of issue in Unix seconds, if known.
    """

    name: NonEmptyStr
    role: NonEmptyStr
    serial: NonEmptyStr
    expires: FiniteFloat
    issued_by: NonEmptyStr
    revoked: bool = False
    issued: FiniteFloat | None = None


@dataclass(frozen=True, slots=True)
class TokenRecord:
    """An unused join token: the hex SHA-256 of its secret and its expiry in Unix seconds."""

    token_id: NonEmptyStr
    secret_hash: NonEmptyStr
    expires: FiniteFloat

    def matches(self, secret: bytes) -> bool:
        """Compare a secret with the stored hash in constant time."""
        return hmac.compare_digest(self.secret_hash, hash_of(secret))


_NAME = codec.Codec(NameRecord, "name")
_TOKEN = codec.Codec(TokenRecord, "token_id")


def hash_of(secret: bytes) -> str:
    """Hash a token secret. Secrets are long and random, so no salt is needed."""
    return hashlib.sha256(secret).hexdigest()


async def read_names(client: EtcdClient, *, seconds: float | None = None) -> tuple[NameRecord, ...]:
    """Return the record of every name that was ever issued, including revoked names."""
    response = await client.range(NAMES_PREFIX, kv.prefix_end(NAMES_PREFIX), seconds=seconds)
    return tuple(_decode_name(pair) for pair in response.kvs)


async def read_name(client: EtcdClient, name: str) -> NameRecord | None:
    """Return a name's record, or None if it was never issued."""
    pair = await client.get(_name_key(name))
    return None if pair is None else _decode_name(pair)


async def claim_name(client: EtcdClient, record: NameRecord) -> NameRecord:
    """Record a newly issued certificate.

    Returns:
        `record`, or the existing record if the name is revoked or belongs to another role.
    """
    key, value = _name_key(record.name), _NAME.encode(record)
    async for _ in Attempts(_MAX_ATTEMPTS):
        pair = await client.get(key)
        existing = _decode_name(pair) if pair is not None else record
        if existing.role != record.role or existing.revoked:
            return existing
        if await try_txn(client, [kv.as_read(key, pair)], [kv.put(key, value)]):
            return record
    raise StoreUnavailable(f"cannot claim name {record.name}: every attempt conflicted or timed out")


async def revoke_name(client: EtcdClient, name: str) -> NameRecord | None:
    """Mark a name as permanently revoked. The name keeps its etcd access until `access.remove_user` runs.

    Returns:
        The revoked record, or None if the name was never issued.
    """
    existing = await read_name(client, name)
    if existing is None:
        return None
    revoked = replace(existing, revoked=True)
    await put_if_changed(client, _name_key(name), _NAME.encode(revoked))
    return revoked


async def unless_revoked(client: EtcdClient, name: str) -> pb.Compare | None:
    """Return a transaction condition that fails once `name` is revoked, or None if already revoked."""
    key = _name_key(name)
    pair = await client.get(key)
    if pair is not None and _decode_name(pair).revoked:
        return None
    return kv.as_read(key, pair)


async def read_tokens(client: EtcdClient) -> tuple[TokenRecord, ...]:
    """Return all unused tokens, including expired ones."""
    response = await client.range(TOKENS_PREFIX, kv.prefix_end(TOKENS_PREFIX))
    return tuple(_decode_token(pair) for pair in response.kvs)


async def add_token(client: EtcdClient, token: TokenRecord, drop: Sequence[TokenRecord] = ()) -> None:
    """Store a token and delete the tokens in `drop`, in one transaction."""
    value = _TOKEN.encode(token)
    operations = [kv.put(_token_key(token.token_id), value)]
    operations += [kv.delete(_token_key(old.token_id)) for old in drop]
    async for _ in Attempts(_MAX_ATTEMPTS):
        # Retry, because a write can be lost when the Raft leader fails. The retry cannot re-create a used
        # token, because nobody has received the token yet.
        with suppress(OutcomeUnknown):
            await client.txn([], operations)
            return
    raise StoreUnavailable(f"etcd did not confirm the token in {_MAX_ATTEMPTS} attempts")


async def find_token(client: EtcdClient, token_id: str, secret: bytes) -> TokenRecord | None:
    """Return the unused token with this ID and secret, or None. Does not check expiry."""
    pair = await client.get(_token_key(token_id))
    token = _decode_token(pair) if pair is not None else None
    return token if token is not None and token.matches(secret) else None


async def take_token(client: EtcdClient, token: TokenRecord) -> bool:
    """Consume a token atomically. Returns False if it was already used.

    Raises:
        OutcomeUnknown: The response was lost. Treat the token as used.
    """
    key = _token_key(token.token_id)
    return (await client.txn([kv.present(key)], [kv.delete(key)])).succeeded


async def delete_tokens(client: EtcdClient) -> None:
    """Delete all unused tokens."""
    await client.txn([], [kv.delete_prefix(TOKENS_PREFIX)])


def _name_key(name: str) -> bytes:
    return NAMES_PREFIX + quote(name, safe="").encode("ascii")


def _token_key(token_id: str) -> bytes:
    return TOKENS_PREFIX + quote(token_id, safe="").encode("ascii")


def _decode_name(pair: pb.KeyValue) -> NameRecord:
    name = unquote(pair.key.removeprefix(NAMES_PREFIX).decode("ascii", "replace"))
    return _NAME.decode(pair.value, name=name)


def _decode_token(pair: pb.KeyValue) -> TokenRecord:
    token_id = unquote(pair.key.removeprefix(TOKENS_PREFIX).decode("ascii", "replace"))
    return _TOKEN.decode(pair.value, token_id=token_id)
