"""Issue and revoke certificates, and manage join tokens and etcd users."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta

from akv.v1 import pki_pb2
from controlplane.base.addresses import AddressError, canonical_host
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import (
    InvalidRequest,
    NotFound,
    PermissionDenied,
    RequestError,
    Unavailable,
)
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.security.join_token import JoinToken
from controlplane.cluster.settings import ClusterSettings
from controlplane.etcd import pki_records
from controlplane.etcd.access import GATEWAY_ROLE, ROOT_ROLE, add_user, enable_access_control, remove_user
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.cluster_records import read_host, update_host
from controlplane.etcd.errors import StoreError
from controlplane.etcd.pki_records import NameRecord, TokenRecord
from controlplane.security import pki
from controlplane.security.pki import Identity, PkiError, Role

TOKEN_SECONDS = 24 * 3600
MAX_TOKEN_SECONDS = 30 * 24 * 3600
MAX_OPEN_TOKENS = 64

_ETCD_ROLES = {Role.HOST: ROOT_ROLE, Role.GATEWAY: GATEWAY_ROLE}
NOT_SECURE = "this cluster has no certificates: its hosts run with AWC_SECURITY=insecure-loopback"

log = get_logger("pki")


class Issuer:
    """The cluster CA's operations, available on every host. `now` is the wall clock."""

    def __init__(
        self,
        settings: ClusterSettings,
        host_credentials: HostCredentials,
        connection: EtcdConnection,
        now: Callable[[], datetime] = pki.utc_now,
    ) -> None:
        self._settings = settings
        self._credentials = host_credentials
        self._connection = connection
        self._now = now

    async def secure_cluster(self, client: EtcdClient) -> None:
        """Enable etcd access control and register this host's name. Idempotent. Raises StoreError."""
        if not self._credentials.secure:
            return
        host = self._settings.host
        await enable_access_control(client, host)
        own = self._credentials.load()
        await pki_records.claim_name(client, self._name(own.identity, own.certificate))

    async def record_host_certificate(self) -> None:
        """Record this host's certificate in etcd if it was renewed. Must be called periodically."""
        if not self._credentials.secure:
            return
        # Ignore errors: the next call retries, and an unavailable etcd or an invalid certificate is reported
        # elsewhere.
        with suppress(StoreError, RequestError):
            record = await pki_records.read_name(self._connection.client, self._settings.host)
            own = self._credentials.load()
            current = self._name(own.identity, own.certificate)
            if record is not None and record.serial != current.serial:
                await pki_records.claim_name(self._connection.client, current)

    async def issue(
        self, role: str, name: str, request_pem: str, days: int
    ) -> pki_pb2.IssueCertificateResponse:
        """Issue a client certificate.

        Args:
            role: `admin`, `gateway` or `agent`.
            name: Subject name, which is bound to this role permanently.
            request_pem: PKCS #10 request. Only its public key is used.
            days: Validity period, or 0 for the default.

        Raises:
            RequestError: An argument is invalid, the name is revoked or has another role, or etcd is
                unavailable.
        """
        if role not in set(Role) or role == Role.HOST:
            raise InvalidRequest(
                f"invalid role {role[:40]!r}: choose admin, gateway or agent (hosts enroll with add_node "
                "--token)"
            )
        identity = Identity(Role(role), name)
        certificate = await self._sign(identity, request_pem, days or self._settings.certificate_days)
        await self._grant_access(identity)
        return pki_pb2.IssueCertificateResponse(
            certificate_pem=pki.to_pem(certificate).decode(), ca_pem=self._credentials.load().ca_pem.decode()
        )

    async def renew(
        self, identity: Identity, request_pem: str, lifetime: timedelta
    ) -> pki_pb2.RenewCertificateResponse:
        """Issue a new certificate for the caller's existing identity. Raises RequestError.

        The new certificate is valid for `lifetime`, the validity period of the caller's current certificate,
        but at most for AWC_CERTIFICATE_SECONDS. A renewal never creates an etcd user, because a renewal that
        raced with a revocation would then restore the revoked access.
        """
        if identity.role is Role.HOST:
            raise InvalidRequest("host certificates are renewed automatically")
        days = min(lifetime / timedelta(days=1), self._settings.certificate_days)
        certificate = await self._sign(identity, request_pem, days)
        return pki_pb2.RenewCertificateResponse(
            certificate_pem=pki.to_pem(certificate).decode(), ca_pem=self._credentials.load().ca_pem.decode()
        )

    async def revoke(self, name: str) -> pki_pb2.RevokeNameResponse:
        """Permanently revoke all certificates issued to `name`. Idempotent.

        Raises:
            RequestError: The name is unknown or is an enabled host, mTLS is off, or etcd is unavailable.
        """
        self._require_mtls()
        client = self._connection.request_client
        with _etcd_errors(f"revoke {name[:80]}"):
            record = await read_host(client, name) if name else None
        if record is not None and record.enabled:
            raise InvalidRequest(f"{name} is still in the cluster: run remove_node -n {name} --revoke")
        return pki_pb2.RevokeNameResponse(role=await revoke_access(client, name))

    async def create_token(self, ttl_seconds: int) -> pki_pb2.CreateTokenResponse:
        """Create a join token, and delete expired tokens. A `ttl_seconds` of 0 means one day.

        Raises:
            RequestError: The TTL is out of range, too many unused tokens exist, mTLS is off, or etcd is
                unavailable.
        """
        ttl = ttl_seconds or TOKEN_SECONDS
        if not 60 <= ttl <= MAX_TOKEN_SECONDS:
            raise InvalidRequest(f"invalid token TTL of {ttl} s: choose 60 s to {MAX_TOKEN_SECONDS} s")
        self._require_mtls()
        fingerprint = pki.fingerprint(self._credentials.load_authority().certificate)
        token = JoinToken.new(self._settings.enroll_port, fingerprint)
        now = self._now().timestamp()
        record = TokenRecord(token.token_id, pki_records.hash_of(token.secret), now + ttl)
        with _etcd_errors("create a token"):
            tokens = await pki_records.read_tokens(self._connection.request_client)
            expired = [old for old in tokens if old.expires <= now]
            if len(tokens) - len(expired) >= MAX_OPEN_TOKENS:
                raise RequestError(
                    f"{MAX_OPEN_TOKENS} unused join tokens already exist: use one, or wait for them to expire"
                )
            await pki_records.add_token(self._connection.request_client, record, expired)
        log.info("join token created", id=token.token_id, ttl_seconds=ttl)
        return pki_pb2.CreateTokenResponse(token=token.text(), expires=record.expires)

    async def enroll(
        self, token_id: str, secret: str, host: str, address: str, request_pem: str
    ) -> tuple[str, str]:
        """Consume a join token and issue a host certificate. An invalid request leaves the token unused.

        Args:
            token_id: The token's public ID.
            secret: The token's secret, in base64.
            host: The new host's name.
            address: The new host's IP address or DNS name.
            request_pem: PKCS #10 request.

        Returns:
            The host certificate and the CA key, both in PEM.

        Raises:
            RequestError: The token or request is invalid, or etcd is unavailable.
        """
        self._require_mtls()
        key = self._key_of(request_pem)
        authority = self._credentials.load_authority()
        identity = Identity(Role.HOST, host)
        try:
            pki.checked_name(host)
            address = canonical_host(address)
        except (PkiError, AddressError) as error:
            raise InvalidRequest(str(error)) from error
        with _etcd_errors(f"consume join token {token_id[:12]}"):
            await self._consume_token(token_id, _decode_secret(secret), identity)
        certificate = pki.issue(
            authority, key, identity, self._now(), self._settings.certificate_days, [address]
        )
        await self._register(identity, certificate)
        await self._grant_access(identity)
        log.info("host enrolled", host=host, address=address, by=token_id)
        return pki.to_pem(certificate).decode(), pki.key_pem(authority.key).decode()

    async def register_host(self, certificate_pem: bytes) -> None:
        """Give etcd access to a joining host that signed its own certificate. Raises RequestError."""
        identity = pki.identity_of(certificate_pem)
        if identity.role is Role.HOST:
            await self._register(identity, pki.load_certificate(certificate_pem))
            await self._grant_access(identity)

    async def verify_token(self, token_id: str, secret: str) -> None:
        """Check a join token without consuming it. `secret` is in base64.

        Raises:
            RequestError: The token is unknown, used or expired, or etcd is unavailable.
        """
        self._require_mtls()
        with _etcd_errors(f"read join token {token_id[:12]}"):
            await self._find_valid_token(token_id, _decode_secret(secret))

    async def overview(self) -> pki_pb2.GetPkiResponse:
        """Return the CA, the issued certificates and the unused tokens. Raises RequestError."""
        self._require_mtls()
        ca_pem = self._credentials.load().ca_pem
        authority = pki.load_certificate(ca_pem)
        now = self._now().timestamp()
        try:
            names = await pki_records.read_names(self._connection.request_client)
            tokens = await pki_records.read_tokens(self._connection.request_client)
        except StoreError as error:
            raise Unavailable(f"etcd is unavailable: {error}") from error
        return pki_pb2.GetPkiResponse(
            ca_pem=ca_pem.decode(),
            ca_fingerprint=pki.fingerprint(authority),
            ca_expires=authority.not_valid_after_utc.timestamp(),
            certificates=[
                pki_pb2.IssuedCertificate(
                    role=n.role,
                    name=n.name,
                    serial=n.serial,
                    expires=n.expires,
                    issued_by=n.issued_by,
                    revoked=n.revoked,
                )
                for n in names
            ],
            tokens=[
                pki_pb2.OpenToken(token_id=token.token_id, expires=token.expires)
                for token in tokens
                if token.expires > now
            ],
        )

    def _require_mtls(self) -> None:
        if not self._credentials.secure:
            raise RequestError(NOT_SECURE)

    def _key_of(self, request_pem: str) -> pki.PublicKey:
        try:
            return pki.requested_key(request_pem.encode())
        except PkiError as error:
            raise InvalidRequest(str(error)) from error

    async def _sign(self, identity: Identity, request_pem: str, days: float) -> pki.Certificate:
        self._require_mtls()
        key, authority = self._key_of(request_pem), self._credentials.load_authority()
        try:
            certificate = pki.issue(authority, key, identity, self._now(), days)
        except PkiError as error:
            raise InvalidRequest(str(error)) from error
        await self._register(identity, certificate)
        log.info("certificate issued", role=str(identity.role), name=identity.name, days=days)
        return certificate

    async def _register(self, identity: Identity, certificate: pki.Certificate) -> None:
        """Record the certificate in etcd.

        Raises:
            RequestError: The name is revoked or has another role, or etcd is unavailable.
        """
        record = self._name(identity, certificate)
        with _etcd_errors(f"issue a certificate for {identity}"):
            holder = await pki_records.claim_name(self._connection.request_client, record)
        _check_role(holder, identity)

    async def _grant_access(self, identity: Identity) -> None:
        """Create an etcd user if the role needs one, unless the name is revoked meanwhile."""
        if identity.role not in _ETCD_ROLES:
            return
        client = self._connection.request_client
        with _etcd_errors(f"issue a certificate for {identity}"):
            await add_user(client, identity.name, _ETCD_ROLES[identity.role])
            holder = await pki_records.read_name(client, identity.name)
            if holder is not None and holder.revoked:
                await remove_user(client, identity.name)
                _check_role(holder, identity)

    async def _consume_token(self, token_id: str, secret: bytes, identity: Identity) -> None:
        """Delete the token if it is valid and the name is available. Raises RequestError or StoreError."""
        client = self._connection.request_client
        token = await self._find_valid_token(token_id, secret)
        holder = await pki_records.read_name(client, identity.name)
        if holder is not None:
            _check_role(holder, identity)
        if not await pki_records.take_token(client, token):
            raise PermissionDenied(
                "the join token was just used by another host: create another with clustercli pki token"
            )

    async def _find_valid_token(self, token_id: str, secret: bytes) -> TokenRecord:
        """Look up an unexpired token with this secret. Raises RequestError or StoreError."""
        token = await pki_records.find_token(self._connection.request_client, token_id, secret)
        if token is None:
            raise PermissionDenied(
                "unknown join token: it was already used or was copied incorrectly; create another with "
                "clustercli pki token"
            )
        if token.expires <= self._now().timestamp():
            raise PermissionDenied("the join token has expired: create another with clustercli pki token")
        return token

    def _name(self, identity: Identity, certificate: pki.Certificate) -> NameRecord:
        return NameRecord(
            identity.name,
            identity.role.value,
            f"{certificate.serial_number:x}",
            certificate.not_valid_after_utc.timestamp(),
            self._settings.host,
            issued=(certificate.not_valid_before_utc + pki.CLOCK_SKEW).timestamp(),
        )


async def revoke_access(client: EtcdClient, name: str) -> str:
    """Revoke a certificate name, delete its etcd user, and return its role.

    Revoking an administrator or a host also deletes all join tokens, because the revoked party may have
    created them.

    Raises:
        NotFound: No certificate was issued to the name.
        Unavailable: An etcd call failed.
    """
    with _etcd_errors(f"revoke {name[:80]}"):
        revoked = await pki_records.revoke_name(client, name)
        if revoked is None:
            raise NotFound(f"no certificate was issued to {name[:80]!r}: see clustercli pki show")
        await remove_user(client, name)
        if revoked.role in {Role.ADMIN, Role.HOST}:
            await pki_records.delete_tokens(client)
        # Disable the host, which may have rejoined since its removal.
        if revoked.role == Role.HOST:
            await update_host(client, name, lambda record: record and replace(record, enabled=False))
    log.info("name revoked", name=name, role=revoked.role)
    return revoked.role


@contextmanager
def _etcd_errors(action: str) -> Iterator[None]:
    """Convert a StoreError to Unavailable. `action` completes "cannot …" in the message."""
    try:
        yield
    except StoreError as error:
        raise Unavailable(f"cannot {action}: etcd: {error}; try again") from error


def _check_role(holder: NameRecord, identity: Identity) -> None:
    if holder.revoked:
        raise RequestError(f"the name {identity.name} was revoked: choose another name")
    if holder.role != identity.role:
        raise RequestError(
            f"the name {identity.name} belongs to a certificate of role {holder.role}, and names must be "
            f"unique across roles: choose another name for this {identity.role}"
        )


def _decode_secret(secret: str) -> bytes:
    try:
        return base64.b64decode(secret, validate=True)
    except (binascii.Error, ValueError) as error:
        raise InvalidRequest("the secret of the join token is not base64") from error
