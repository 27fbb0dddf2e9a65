"""The cluster's certificate authority.

Each certificate carries one identity, which is a role and a name. The name is the subject's common name,
which etcd uses as the user. `akv://ROLE/NAME` is the certificate's only URI SAN. Keys are EC P-256. Functions
raise `PkiError` on invalid input and do no file I/O.
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import lru_cache

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from controlplane.base.addresses import is_ip_address

CA_DAYS = 3650
CERTIFICATE_DAYS = 365
MAX_DAYS = 825
# Certificates are backdated so that hosts with a slow clock accept them.
CLOCK_SKEW = timedelta(minutes=5)
# The server name that clients verify instead of an address, so that a host can be reached at any address.
# Only host certificates contain this name, so no other role can impersonate a host.
HOST_DNS_NAME = "cluster-host.akv.internal"
# Only gateway certificates contain this name. etcd's client port accepts this name and HOST_DNS_NAME.
GATEWAY_DNS_NAME = "cluster-gateway.akv.internal"
# No certificate may have these names: `root` is etcd's built-in administrator, and `local` is the caller on
# the admin socket.
RESERVED_NAMES = frozenset({"root", "local"})

_SCHEME = "akv"
_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,62}[A-Za-z0-9])?", re.ASCII)


Certificate = x509.Certificate
PublicKey = ec.EllipticCurvePublicKey
PrivateKey = ec.EllipticCurvePrivateKey


class PkiError(Exception):
    """A certificate, key or name is invalid."""


class CertificateValidityError(PkiError):
    """A certificate has expired or is not yet valid."""


class Role(StrEnum):
    """Authorization role of a certificate holder."""

    ADMIN = "admin"
    HOST = "host"
    GATEWAY = "gateway"
    AGENT = "agent"


@dataclass(frozen=True, slots=True)
class Identity:
    """The role and name in a certificate."""

    role: Role
    name: str

    @property
    def uri(self) -> str:
        """`akv://ROLE/NAME`."""
        return f"{_SCHEME}://{self.role}/{self.name}"

    def __str__(self) -> str:
        return f"{self.role} {self.name}"


@dataclass(frozen=True, slots=True)
class Authority:
    """The CA's certificate and private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def certificate_pem(self) -> bytes:
        return to_pem(self.certificate)


def checked_name(name: str) -> str:
    """Validate a certificate name and return it.

    Raises:
        PkiError: The name is reserved or malformed. A name has 1 to 64 letters, digits, `.`, `-` or `_`, and
            starts and ends with a letter or digit.
    """
    if not _NAME.fullmatch(name) or name in RESERVED_NAMES:
        raise PkiError(
            f"{name[:80]!r} can't be the name in a certificate: use 1 to 64 letters, digits, '.', '-' and "
            f"'_', and not {', '.join(sorted(RESERVED_NAMES))}"
        )
    return name


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Serialize a key as PKCS #8, unencrypted because daemons load it unattended."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def to_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Parse an unencrypted EC private key.

    Raises:
        PkiError: The data is not such a key in PEM.
    """
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except (ValueError, TypeError) as error:
        raise PkiError("not a private key in PEM without a passphrase") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise PkiError("not an EC private key: issue a new certificate")
    return key


def load_certificate(pem: bytes) -> x509.Certificate:
    """Parse PEM data that contains exactly one certificate, without verifying its issuer or validity.

    Raises:
        PkiError: The data is malformed or holds several certificates.
    """
    try:
        certificates = x509.load_pem_x509_certificates(pem)
    except ValueError as error:
        raise PkiError("not a certificate in PEM") from error
    if len(certificates) != 1:
        raise PkiError(f"{len(certificates)} certificates where one is expected")
    return certificates[0]


def load_authority_certificate(pem: bytes, now: datetime) -> x509.Certificate:
    """Parse a self-signed CA certificate that is valid at `now`.

    A leaf certificate is rejected here, because TLS libraries would accept it as the trust root and then
    trust only that one peer.

    Raises:
        CertificateValidityError: The certificate has expired or is not yet valid.
        PkiError: The certificate is malformed or is not a CA certificate.
    """
    certificate = load_certificate(pem)
    if not _is_authority(certificate):
        raise PkiError(
            f"the certificate of {certificate.subject.rfc4514_string()!r} is not a CA certificate: use the "
            "cluster's CA (ca.pem), not the certificate of one of its hosts"
        )
    if now > certificate.not_valid_after_utc:
        raise CertificateValidityError(
            f"the CA expired at {certificate.not_valid_after_utc:%Y-%m-%d %H:%M:%SZ}: check the clock, or "
            "create a new cluster"
        )
    check_validity(certificate, now)
    return certificate


def _is_authority(certificate: x509.Certificate) -> bool:
    try:
        constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
        certificate.verify_directly_issued_by(certificate)
    except (x509.ExtensionNotFound, ValueError, TypeError, InvalidSignature):
        return False
    return constraints.ca


def check_validity(certificate: x509.Certificate, now: datetime) -> None:
    """Check that the certificate is valid at `now`.

    Raises:
        CertificateValidityError: The certificate has expired or is not yet valid.
    """
    begin = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    if now > end:
        raise CertificateValidityError(
            f"expired at {end:%Y-%m-%d %H:%M:%SZ}: as an admin, run clustercli pki renew --dir DIR"
        )
    if now < begin:
        raise CertificateValidityError(
            f"not valid before {begin:%Y-%m-%d %H:%M:%SZ}: is the clock of this machine right?"
        )


def fingerprint(certificate: x509.Certificate) -> str:
    """SHA-256 of the certificate, 64 hexadecimal digits."""
    return certificate.fingerprint(hashes.SHA256()).hex()


def create_authority(cluster_name: str, cluster_uuid: str, now: datetime) -> Authority:
    """Make the CA of a new cluster, valid for CA_DAYS."""
    key = new_key()
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_uuid),
            x509.NameAttribute(NameOID.COMMON_NAME, f"CA of {cluster_name}"[:64]),
        ]
    )
    return _self_signed(subject, key, now, now + timedelta(days=CA_DAYS))


def exporter_authority(cluster: Authority) -> Authority:
    """Derive the exporters' CA, whose name and key are the same on every host.

    Only scrapers trust this CA. An exporter's certificate must contain its host's names. If the cluster's CA
    signed that certificate, the exporter could impersonate the host's API or etcd.
    """
    secret = cluster.key.private_numbers().private_value.to_bytes(32)
    # A 31-byte integer is always below the order of P-256, as a private key must be.
    scalar = int.from_bytes(hmac.digest(secret, b"akv-exporter-ca-1", "sha256")[:31])
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_uuid_of(cluster.certificate)),
            x509.NameAttribute(NameOID.COMMON_NAME, "Exporter CA"),
        ]
    )
    return _self_signed(subject, ec.derive_private_key(scalar, ec.SECP256R1()), *_term(cluster.certificate))


def issue_exporter(authority: Authority, key: PublicKey, host: Certificate) -> Certificate:
    """Issue a server-only certificate from `exporter_authority`, with the names and validity of `host`."""
    names = host.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    builder = _builder(host.subject, authority.certificate.subject, key, *_term(host))
    builder = builder.serial_number(x509.random_serial_number())
    builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    return _sign_leaf(builder.add_extension(names, critical=False), authority)


def _term(certificate: Certificate) -> tuple[datetime, datetime]:
    """Return the times of issue and expiry."""
    return certificate.not_valid_before_utc + CLOCK_SKEW, certificate.not_valid_after_utc


def _self_signed(subject: x509.Name, key: PrivateKey, now: datetime, end: datetime) -> Authority:
    builder = _builder(subject, subject, key.public_key(), now, end)
    builder = builder.serial_number(x509.random_serial_number())
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(signs_certificates=True), critical=True)
    builder = builder.add_extension(
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False
    )
    return Authority(builder.sign(key, hashes.SHA256()), key)


def cluster_uuid_of(certificate: x509.Certificate) -> str:
    """Return the cluster UUID from the issuer's name in a leaf or CA certificate. Verifies no signature.

    Raises:
        PkiError: The issuer's name has no UUID.
    """
    names = certificate.issuer.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    if len(names) != 1:
        raise PkiError("the certificate was not signed by the CA of a cluster")
    return str(names[0].value)


def load_authority(certificate: bytes, key: bytes, now: datetime) -> Authority:
    """Parse a CA's certificate and key from PEM.

    Raises:
        CertificateValidityError: The certificate is not valid at `now`.
        PkiError: The certificate or the key is malformed, or the two do not match.
    """
    authority = Authority(load_authority_certificate(certificate, now), load_key(key))
    if authority.certificate.public_key() != authority.key.public_key():
        raise PkiError("the CA's key does not belong to the CA's certificate")
    return authority


def make_request(key: ec.EllipticCurvePrivateKey, identity: Identity) -> bytes:
    """Create a PEM certificate signing request."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(_subject(identity))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def requested_key(request_pem: bytes) -> ec.EllipticCurvePublicKey:
    """Verify a signing request's signature and return its public key. The requested subject is ignored.

    Raises:
        PkiError: The request is malformed, has a wrong signature, or does not use an EC P-256 key.
    """
    try:
        request = x509.load_pem_x509_csr(request_pem)
        signature_valid = request.is_signature_valid
        key = request.public_key()
    except (ValueError, TypeError) as error:
        raise PkiError("not a certificate request in PEM") from error
    if not signature_valid:
        raise PkiError("the certificate request has an invalid signature")
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise PkiError("the certificate request must use an EC P-256 key")
    return key


def issue(
    authority: Authority,
    key: ec.EllipticCurvePublicKey,
    identity: Identity,
    now: datetime,
    days: float = CERTIFICATE_DAYS,
    addresses: Sequence[str] = (),
) -> x509.Certificate:
    """Issue a certificate.

    Args:
        authority: The signing CA.
        key: Public key of the holder.
        identity: Role and name of the holder.
        now: Time of issue.
        days: Lifetime of up to `MAX_DAYS`, cut off at the CA's expiry.
        addresses: IP addresses or DNS names, which peers verify. Allowed only for hosts.

    Raises:
        CertificateValidityError: The CA is not valid at `now`.
        PkiError: The name, the lifetime or the addresses are not allowed.
    """
    checked_name(identity.name)
    if not 0 < days <= MAX_DAYS:
        raise PkiError(f"a certificate for {days} days: choose 1 to {MAX_DAYS}")
    check_validity(authority.certificate, now)
    end = min(now + timedelta(days=days), authority.certificate.not_valid_after_utc)
    builder = _builder(_subject(identity), authority.certificate.subject, key, now, end)
    serial = _gateway_serial(identity.name) if identity.role is Role.GATEWAY else x509.random_serial_number()
    builder = builder.serial_number(serial)
    builder = builder.add_extension(_purposes(identity.role), critical=False)
    builder = builder.add_extension(_alternative_names(identity, addresses), critical=False)
    return _sign_leaf(builder, authority)


def _sign_leaf(builder: x509.CertificateBuilder, authority: Authority) -> Certificate:
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_key_usage(signs_certificates=False), critical=True)
    authority_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    builder = builder.add_extension(authority_key, critical=False)
    return builder.sign(authority.key, hashes.SHA256())


def revocation_list(names: Iterable[str]) -> bytes:
    """Return a DER-encoded CRL that makes etcd refuse every gateway certificate with one of these names.

    etcd reads only the serial numbers. The CRL therefore has a fixed date and is signed with a throwaway key,
    so that writing it needs neither a correct clock nor the CA key.
    """
    date = datetime(2000, 1, 1, tzinfo=UTC)
    issuer = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, HOST_DNS_NAME)])
    builder = x509.CertificateRevocationListBuilder(issuer, last_update=date, next_update=date)
    for name in sorted(names):
        entry = x509.RevokedCertificateBuilder(_gateway_serial(name), date).build()
        builder = builder.add_revoked_certificate(entry)
    return builder.sign(new_key(), hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def _gateway_serial(name: str) -> int:
    """Derive the serial number of a gateway's certificate from the gateway's name.

    etcd revokes certificates by serial number, and a gateway can renew at any time. With a fixed serial
    number, one revocation covers all of the gateway's certificates.
    """
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:16])


def addresses_of(certificate: x509.Certificate) -> frozenset[str]:
    """Return the IP addresses and DNS names that a host's certificate was issued for."""
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    found = (*names.get_values_for_type(x509.IPAddress), *names.get_values_for_type(x509.DNSName))
    return frozenset(map(str, found)) - {HOST_DNS_NAME}


def server_name(address: str) -> str:
    """Return the name to verify in the certificate of the host that advertises `address`.

    A host that advertises a DNS name is verified by that name instead of the shared `HOST_DNS_NAME`, because
    a stale DNS record may point to an IP address that now belongs to another host.
    """
    return HOST_DNS_NAME if is_ip_address(address) else address


@lru_cache(maxsize=1024)
def identity_of(pem: bytes) -> Identity:
    """Extract the identity from a certificate. The caller must already have verified its issuer.

    Raises:
        PkiError: The certificate is malformed, or does not carry exactly one valid identity.
    """
    certificate = load_certificate(pem)
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    except (x509.ExtensionNotFound, ValueError):
        uris = []
    common = [
        attribute.value for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    ]
    if len(uris) != 1 or len(common) != 1:
        raise PkiError(
            f"a certificate with {len(common)} common names and {len(uris)} {_SCHEME}://ROLE/NAME where one "
            "of each is expected: have it issued by clustercli pki issue"
        )
    identity = _identity(uris[0])
    if identity.name != common[0]:
        raise PkiError(f"a certificate of {common[0]!r} with the conflicting URI {uris[0]!r}")
    return identity


@lru_cache(maxsize=1024)
def expiry_of(pem: bytes) -> float:
    """Return the end of a certificate's validity in Unix seconds."""
    return load_certificate(pem).not_valid_after_utc.timestamp()


def lifetime(certificate: x509.Certificate) -> timedelta:
    """Return the time from issue to expiry, which excludes the backdating by `CLOCK_SKEW`."""
    validity = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return validity - CLOCK_SKEW if validity > CLOCK_SKEW else validity


def needs_renewal(certificate: x509.Certificate, now: datetime) -> bool:
    """Return True in the last third of the certificate's lifetime."""
    return now > certificate.not_valid_after_utc - lifetime(certificate) / 3


def utc_now() -> datetime:
    return datetime.now(UTC)


def _identity(uri: str) -> Identity:
    scheme, _, rest = uri.partition("://")
    role, _, name = rest.partition("/")
    if scheme != _SCHEME or role not in set(Role) or not _NAME.fullmatch(name) or name in RESERVED_NAMES:
        raise PkiError(f"a certificate of {uri[:120]!r}, which is not {_SCHEME}://ROLE/NAME")
    return Identity(Role(role), name)


def _subject(identity: Identity) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, identity.role.value),
            x509.NameAttribute(NameOID.COMMON_NAME, identity.name),
        ]
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, now: datetime, end: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(end)
    )


def _purposes(role: Role) -> x509.ExtendedKeyUsage:
    """Allow client authentication for all roles, and server authentication for hosts."""
    client = [ExtendedKeyUsageOID.CLIENT_AUTH]
    return x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, *client] if role is Role.HOST else client)


def _alternative_names(identity: Identity, addresses: Sequence[str]) -> x509.SubjectAlternativeName:
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    if identity.role is Role.GATEWAY:
        names.append(x509.DNSName(GATEWAY_DNS_NAME))
    if identity.role is Role.HOST:
        names.append(x509.DNSName(HOST_DNS_NAME))
        names += [
            x509.IPAddress(ipaddress.ip_address(address)) if is_ip_address(address) else x509.DNSName(address)
            for address in dict.fromkeys(addresses)
        ]
    elif addresses:
        raise PkiError(f"addresses in the certificate of a {identity.role}: only hosts may have addresses")
    return x509.SubjectAlternativeName(names)


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
