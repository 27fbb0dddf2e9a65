"""Loading and storing of TLS credentials: `ca.pem`, `cert.pem` and `key.pem` (mode 0600)."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from controlplane.base.files import NotReadableError, permission_problem, read_bounded, write_atomically
from controlplane.security.pki import (
    CertificateValidityError,
    Identity,
    PkiError,
    check_validity,
    identity_of,
    key_pem,
    load_authority_certificate,
    load_certificate,
    load_key,
    make_request,
    needs_renewal,
    to_pem,
    utc_now,
)

CA_FILE = "ca.pem"
CERTIFICATE_FILE = "cert.pem"
KEY_FILE = "key.pem"
# The name of the cards' DH-HMAC-CHAP key in the Kubernetes Secret that also contains the TLS files.
CARD_KEY_FILE = "dhchap.key"
MAX_BYTES = 1 << 16

T = TypeVar("T")
WallClock = Callable[[], datetime]


class CredentialsError(Exception):
    """A credential file is unusable. The message never includes the file's content."""


class CredentialsValidityError(CredentialsError):
    """A certificate has expired or is not yet valid."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """A validated certificate with its identity, private key and CA."""

    identity: Identity
    certificate: x509.Certificate
    ca_pem: bytes
    certificate_pem: bytes
    key_pem: bytes

    def signing_request(self) -> str:
        """Return a PEM request for a new certificate with the same identity and key."""
        return make_request(load_key(self.key_pem), self.identity).decode()

    def renewal_due(self, now: datetime) -> bool:
        """Return True in the last third of the certificate's lifetime."""
        return needs_renewal(self.certificate, now)


@dataclass(frozen=True, slots=True)
class CredentialFiles:
    """Paths of a program's credentials. The files may be rotated, so load them at the time of use."""

    ca: Path
    certificate: Path
    key: Path

    @classmethod
    def in_directory(cls, directory: Path) -> CredentialFiles:
        """Use the default file names in `directory`."""
        return cls(directory / CA_FILE, directory / CERTIFICATE_FILE, directory / KEY_FILE)

    def exist(self) -> bool:
        """Return True if all three files exist."""
        return all(path.exists() for path in (self.ca, self.certificate, self.key))

    def expiry_times(self) -> dict[str, float]:
        """Return the expiry of the `leaf` and `ca` certificates as Unix times, omitting unreadable ones."""
        times = {}
        for name, path in (("leaf", self.certificate), ("ca", self.ca)):
            with suppress(CredentialsError, PkiError):
                times[name] = load_certificate(_read(path)).not_valid_after_utc.timestamp()
        return times

    def load(self, now: WallClock = utc_now, *, allow_expired: bool = False) -> Credentials:
        """Read the files and verify that CA, certificate and key belong together.

        Args:
            now: Clock for the validity checks.
            allow_expired: Skip the certificate's validity check, in order to renew it.

        Raises:
            CredentialsError: A file is unreadable, invalid or mismatched.
        """
        moment = now()
        ca_pem = _read(self.ca)
        authority = _checked(self.ca, lambda: load_authority_certificate(ca_pem, moment))
        certificate_pem = _read(self.certificate)
        certificate = _checked(self.certificate, lambda: load_certificate(certificate_pem))
        identity = _checked(self.certificate, lambda: identity_of(certificate_pem))
        if not allow_expired:
            _checked(self.certificate, lambda: check_validity(certificate, moment))
        _check_issuer(self.certificate, certificate, self.ca, authority)
        private = read_private(self.key)
        key = _checked(self.key, lambda: load_key(private))
        if key.public_key() != certificate.public_key():
            raise CredentialsError(f"{self.key} is not the key of {self.certificate}: use a matching pair")
        return Credentials(identity, certificate, to_pem(authority), to_pem(certificate), key_pem(key))


def read_private(path: Path) -> bytes:
    """Read a file that only its owner and group may read.

    Raises:
        CredentialsError: The file is unreadable or its mode is too permissive.
    """
    data = _read(path)
    if problem := permission_problem(path.stat().st_mode):
        raise CredentialsError(f"{path} {problem}")
    return data


def write_file(path: Path, data: bytes, *, private: bool) -> None:
    """Replace a file atomically and durably, creating its directory with mode 0700 if needed.

    Args:
        path: Destination.
        data: New content.
        private: Use mode 0600 instead of 0644.

    Raises:
        OSError: The write failed.
    """
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_atomically(path, data, 0o600 if private else 0o644)


def write_credentials(files: CredentialFiles, ca_pem: bytes, certificate_pem: bytes, key: bytes) -> None:
    """Write all three files. The certificate goes last, so its presence implies a complete set.

    All contents are PEM.

    Raises:
        OSError: A write failed. Files that were already written are not removed.
    """
    write_file(files.ca, ca_pem, private=False)
    write_file(files.key, key, private=True)
    write_file(files.certificate, certificate_pem, private=False)


def replace_certificate(files: CredentialFiles, current: Credentials, certificate_pem: bytes) -> None:
    """Store a renewed certificate. The private key is unchanged, so readers never see a mismatched pair.

    Raises:
        CredentialsError: The new certificate is not valid now, or has a different identity, key or CA.
        OSError: The file cannot be written.
    """
    path = files.certificate
    renewed = _checked(path, lambda: load_certificate(certificate_pem))
    identity = _checked(path, lambda: identity_of(certificate_pem))
    _checked(path, lambda: check_validity(renewed, utc_now()))
    _check_issuer(path, renewed, files.ca, load_certificate(current.ca_pem))
    if identity != current.identity or renewed.public_key() != current.certificate.public_key():
        raise CredentialsError(f"{path}: the renewed certificate is for another identity or key")
    # When running as root, preserve the file's owner. In its sticky certificate directory, a service can
    # replace only the files that it owns.
    owner = path.lstat().st_uid
    new_owner = owner if os.geteuid() == 0 and owner != 0 else None
    write_atomically(path, to_pem(renewed), 0o644, writer=secrets.token_hex(8), owner=new_owner)


def _read(path: Path) -> bytes:
    try:
        data = read_bounded(path, MAX_BYTES)
    except NotReadableError as error:
        raise CredentialsError(f"{path} {error}") from error
    except OSError as error:
        raise CredentialsError(f"{path} can't be read: {error.strerror}") from error
    if b"\0" in data:
        raise CredentialsError(f"{path} is not UTF-8 text; save it as PEM in UTF-8")
    return data


def _checked(path: Path, check: Callable[[], T]) -> T:
    try:
        return check()
    except CertificateValidityError as error:
        raise CredentialsValidityError(f"{path}: {error}") from error
    except PkiError as error:
        raise CredentialsError(f"{path}: {error}") from error


def _check_issuer(path: Path, certificate: x509.Certificate, ca: Path, authority: x509.Certificate) -> None:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise CredentialsError(
            f"{path} was not issued by the CA in {ca}: use files from the same cluster"
        ) from error
