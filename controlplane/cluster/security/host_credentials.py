"""This host's TLS credentials: creation, renewal, and use for gRPC and etcd.

AWC_PKI_DIR holds `ca.pem`, `cert.pem`, `key.pem`, `ca.key`, `exporter-ca.pem` and etcd's `revoked.crl`. Every
host has the CA key and can sign.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime

import grpc

from controlplane.base.addresses import AddressError
from controlplane.base.channels import DIRECT_OPTIONS, LARGE_RESPONSES
from controlplane.base.files import ForeignDataError, check_files, claim_files
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.request_errors import RequestError
from controlplane.cluster.settings import MTLS, ClusterSettings
from controlplane.etcd.endpoints import CredentialsSource
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.model.alarms import Alarm
from controlplane.security import pki
from controlplane.security.credentials import (
    CredentialFiles,
    Credentials,
    CredentialsError,
    CredentialsValidityError,
    read_private,
    write_credentials,
    write_file,
)
from controlplane.security.exporter_tls import write_exporter_credentials
from controlplane.security.tls import ReloadingCredentials
from controlplane.security.tls_channel import TLS_OPTIONS, channel_credentials, host_options

CA_KEY_FILE = "ca.key"
CRL_FILE = "revoked.crl"
NO_CERTIFICATE = (
    "this host has no certificate yet: run clustercli create_cluster on the first host, and clustercli "
    "add_node -n HOST --token TOKEN on the others"
)
_CHANNEL_OPTIONS = (*DIRECT_OPTIONS, LARGE_RESPONSES, ("grpc.enable_retries", 0))

log = get_logger("trust")


class HostCredentials:
    """The host's security mode and certificate files.

    Attributes:
        secure: True under mTLS, False in insecure-loopback mode.
        changed: Set whenever a new certificate is written.
        certificates_written: The number of new certificates that this process has written.
    """

    def __init__(self, settings: ClusterSettings, now: Callable[[], datetime] = pki.utc_now) -> None:
        self.secure = settings.security == MTLS
        self.files = CredentialFiles.in_directory(settings.pki_dir)
        self.changed = asyncio.Event()
        self.certificates_written = 0
        self._host = settings.host
        self._address = settings.address
        self._ca_key = settings.pki_dir / CA_KEY_FILE
        self._names = (CA_KEY_FILE, self.files.ca.name, self.files.certificate.name, self.files.key.name)
        self._exporter_dir = settings.exporter_tls_dir
        self._last_exported: int | None = None
        self._export_log_dedup = ChangeDetector()
        self._days = settings.certificate_days
        self._now = now
        self._reloading = ReloadingCredentials(self.files)
        self._log_dedup = ChangeDetector()

    @property
    def ready(self) -> bool:
        """True if the host has a certificate or does not need one."""
        return not self.secure or self.files.exist()

    def load(self) -> Credentials:
        """Load and validate the host's credentials.

        Raises:
            RequestError: The host has no certificate yet, or its credentials are invalid.
        """
        if not self.files.exist():
            raise RequestError(NO_CERTIFICATE)
        try:
            return self.files.load(self._now)
        except CredentialsError as error:
            raise RequestError(str(error)) from error

    def alarms(self) -> list[Alarm]:
        """Return an alarm while this host's clock is outside the validity of its CA or certificate."""
        if not self.secure or not self.files.exist():
            return []
        try:
            self.files.load(self._now)
        except CredentialsValidityError as error:
            text = (
                f"the host cannot open connections, because its clock shows {self._now():%Y-%m-%d %H:%MZ} "
                f"({error})"
            )
            remedy = "correct that host's clock"
            return [Alarm("critical", ClusterAlarm.CLOCK_WRONG, self._host, text, remedy)]
        except CredentialsError:  # `renew_when_due` logs this error
            pass
        return []

    def load_authority(self) -> pki.Authority:
        """Load the CA certificate and key. Raises RequestError."""
        try:
            key = read_private(self._ca_key)
            ca_pem = self.files.load(self._now, allow_expired=True).ca_pem
            return pki.load_authority(ca_pem, key, self._now())
        except (CredentialsError, pki.PkiError) as error:
            raise RequestError(
                f"{self._host} cannot sign: {self._ca_key}: {error}; use another host of the cluster"
            ) from error

    def channel(self, target: str, *, any_host: bool = False) -> grpc.aio.Channel:
        """Open a channel to another host's API.

        Args:
            target: The ADDRESS:PORT that the host advertises.
            any_host: Accept any host of the cluster, so that `target` may be an alias.

        Raises:
            RequestError: The credentials are unusable, or `target` is malformed.
        """
        if not self.secure:
            return grpc.aio.insecure_channel(target, options=_CHANNEL_OPTIONS)
        credentials = channel_credentials(self.load())
        try:
            verification = TLS_OPTIONS if any_host else host_options(target)
        except AddressError as error:
            raise RequestError(str(error)) from error
        return grpc.aio.secure_channel(target, credentials, options=(*_CHANNEL_OPTIONS, *verification))

    def etcd_credentials(self) -> CredentialsSource | None:
        """Return reloading credentials for the etcd client, or None without TLS."""
        return self._reloading if self.secure else None

    def etcd_flags(self) -> dict[str, str]:
        """Return etcd's TLS flags, which are empty in insecure-loopback mode. Raises OSError."""
        if not self.secure:
            return {}
        return etcd_tls_flags(self.files)

    def create_authority(self, cluster_name: str, cluster_uuid: str) -> None:
        """Create a new cluster's CA and this host's certificate. Raises RequestError."""
        authority = pki.create_authority(cluster_name, cluster_uuid, self._now())
        self.adopt_authority(authority)
        log.info("cluster CA created", fingerprint=pki.fingerprint(authority.certificate))

    def adopt_authority(self, authority: pki.Authority) -> None:
        """Install a CA and sign this host's certificate. Do nothing if that CA is already installed.

        Raises:
            RequestError: Signing failed, or the existing files belong to another program.
            OSError: The files cannot be written.
        """
        with suppress(RequestError):
            if self.load_authority().certificate == authority.certificate:
                return
        key = pki.new_key()
        try:
            certificate = self.sign_host(authority, key.public_key(), self._host, self._address)
        except pki.PkiError as error:
            raise RequestError(str(error)) from error
        self.install(
            authority.certificate_pem, pki.to_pem(certificate), pki.key_pem(key), pki.key_pem(authority.key)
        )

    def sign_host(
        self, authority: pki.Authority, key: pki.PublicKey, host: str, address: str
    ) -> pki.Certificate:
        """Sign a host certificate. Raises PkiError."""
        identity = pki.Identity(pki.Role.HOST, host)
        return pki.issue(authority, key, identity, self._now(), self._days, addresses=[address])

    def check_replaceable(self) -> None:
        """Check that new credentials would not overwrite another program's files. Raises RequestError."""
        try:
            check_files(self._ca_key.parent, self._names, "AWC_PKI_DIR")
        except ForeignDataError as error:
            raise RequestError(str(error)) from error

    def install(self, ca_pem: bytes, certificate_pem: bytes, key_pem: bytes, ca_key_pem: bytes) -> None:
        """Write new credentials and start using them. Raises RequestError or OSError."""
        self.check_replaceable()
        self._ca_key.parent.mkdir(0o700, parents=True, exist_ok=True)
        claim_files(self._ca_key.parent, self._names, "AWC_PKI_DIR")
        # Delete the certificate first, so that a crash leaves an incomplete set of files, which is replaced
        # later. A complete set that mixes old and new files would prevent the service from starting.
        self.files.certificate.unlink(missing_ok=True)
        write_file(self._ca_key, ca_key_pem, private=True)
        write_credentials(self.files, ca_pem, certificate_pem, key_pem)
        self._notify()

    def renew_when_due(self) -> None:
        """Re-sign this host's certificate if needed. Failures are logged.

        Renewal is due from the last third of the validity period, after an address change, and if the
        certificate is not yet valid because the clock was ahead at signing. The key is reused, so readers
        never see a mismatched certificate and key.
        """
        if not self.secure or not self.files.exist():
            return
        try:
            current = self.files.load(self._now, allow_expired=True)
            if not self._is_due(current):
                self._log_dedup.reset()
                self._update_exporters()
                return
            authority = self.load_authority()
            key = pki.load_key(current.key_pem)
            fresh = self.sign_host(authority, key.public_key(), self._host, self._address)
            write_file(self.files.certificate, pki.to_pem(fresh), private=False)
        except (CredentialsError, RequestError, pki.PkiError, OSError) as error:
            if self._log_dedup.changed(str(error)):
                log.warning("certificate renewal failed", reason=str(error))
            return
        self._notify()
        log.info("certificate renewed", expires=f"{fresh.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}")

    def _is_due(self, current: Credentials) -> bool:
        now = self._now()
        certificate = current.certificate
        moved = self._address not in pki.addresses_of(certificate)
        return moved or now < certificate.not_valid_before_utc or current.renewal_due(now)

    def _notify(self) -> None:
        self.certificates_written += 1
        self.changed.set()
        self._update_exporters()

    def _update_exporters(self) -> None:
        """Rewrite the exporters' certificate if it is missing or the host's certificate has changed.

        After a failure, the next `renew_when_due` retries.
        """
        present = CredentialFiles.in_directory(self._exporter_dir).exist()
        if present and self._last_exported == self.certificates_written:
            return
        try:
            write_exporter_credentials(self.load_authority(), self.files, self._exporter_dir)
        except (RequestError, pki.PkiError, OSError) as error:
            if self._export_log_dedup.changed(str(error)):
                log.warning("cannot write the certificate in AWC_EXPORTER_TLS_DIR", reason=str(error))
            return
        self._last_exported = self.certificates_written
        self._export_log_dedup.reset()


def write_revocation_list(files: CredentialFiles, names: Iterable[str]) -> None:
    """Make etcd refuse new connections of the gateways with these names. Raises OSError."""
    write_file(files.ca.with_name(CRL_FILE), pki.revocation_list(names), private=False)


def etcd_tls_flags(files: CredentialFiles) -> dict[str, str]:
    """Return etcd flags that admit only hosts as peers, and only hosts and gateways as clients.

    A peer's source address is not checked against its certificate, because a multi-homed host may connect
    from any of its addresses, and a DNS name would need an up-to-date reverse record. etcd's HTTP/JSON proxy
    is disabled, because it would forward any client's requests with the member's own certificate.

    Raises:
        OSError: The revocation list is missing and cannot be created. etcd would refuse every client.
    """
    crl = files.ca.with_name(CRL_FILE)
    if not crl.exists():
        write_revocation_list(files, ())
    ca, certificate, key = (str(path) for path in (files.ca, files.certificate, files.key))
    return {
        "client-cert-auth": "true",
        "client-cert-allowed-hostname": f"{pki.HOST_DNS_NAME},{pki.GATEWAY_DNS_NAME}",
        "client-crl-file": str(crl),
        "trusted-ca-file": ca,
        "cert-file": certificate,
        "key-file": key,
        "peer-client-cert-auth": "true",
        "peer-trusted-ca-file": ca,
        "peer-cert-file": certificate,
        "peer-key-file": key,
        "peer-cert-allowed-hostname": pki.HOST_DNS_NAME,
        "experimental-peer-skip-client-san-verification": "true",
        "enable-grpc-gateway": "false",
        "tls-min-version": "TLS1.2",
    }
