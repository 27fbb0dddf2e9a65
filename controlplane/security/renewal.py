"""Automatic renewal of a gateway's or an agent's certificate. Cluster hosts sign their own certificates."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Sequence
from contextlib import suppress

import grpc

from akv.v1 import pki_pb2, pki_pb2_grpc
from controlplane.base.addresses import HostPort
from controlplane.base.channels import DIRECT_OPTIONS
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.security import pki
from controlplane.security.credentials import (
    CredentialFiles,
    Credentials,
    CredentialsError,
    replace_certificate,
)
from controlplane.security.tls_channel import TLS_OPTIONS, channel_credentials

CALL_SECONDS = 5.0
# Checks get more frequent as the expiry approaches, within these bounds.
MIN_CHECK_SECONDS = 1.0
MAX_CHECK_SECONDS = 600.0
CHECKS_BEFORE_EXPIRY = 10
INVALID_CHECK_SECONDS = 5.0
FILE_POLL_SECONDS = 5.0
_OPTIONS = (*DIRECT_OPTIONS, *TLS_OPTIONS)

log = get_logger("renewal")


class RenewalError(Exception):
    """The certificate could not be renewed."""


class CertificateRenewer:
    """Renews a certificate in the last third of its lifetime. File I/O runs off the event loop.

    Args:
        files: The credentials. Renewal replaces the certificate and keeps the private key.
        hosts: API addresses of the cluster's hosts, which are tried in order for `CALL_SECONDS` each.
    """

    def __init__(self, files: CredentialFiles, hosts: Sequence[HostPort]) -> None:
        self._files = files
        self._hosts = hosts
        self._log_dedup = ChangeDetector()
        self._known_expiry: float | None = None

    async def run(self) -> None:
        """Check until cancelled. Jitter spreads the renewals of certificates issued together."""
        while True:
            seconds = await self.check()
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds * random.uniform(0.5, 1.0)):
                    await self._wait_replaced()

    async def check(self) -> float:
        """Renew the certificate if due. Errors are not raised, and a repeated error is logged only once.

        Returns:
            The seconds until the next check.
        """
        try:
            current = await asyncio.to_thread(self._files.load)
        except CredentialsError as error:
            if self._log_dedup.changed(str(error)):
                log.error("Certificate unusable", reason=str(error))  # noqa: TRY400 - no traceback
            return INVALID_CHECK_SECONDS
        now = pki.utc_now()
        expiry = current.certificate.not_valid_after_utc
        self._known_expiry = expiry.timestamp()
        try:
            if current.renewal_due(now):
                await self._renew(current)
        except (RenewalError, CredentialsError) as error:
            if self._log_dedup.changed(str(error)):
                log.warning("Certificate expires soon", expires=expiry.isoformat(), reason=str(error))
        else:
            self._log_dedup.reset()
        seconds = (expiry - now).total_seconds() / CHECKS_BEFORE_EXPIRY
        return min(MAX_CHECK_SECONDS, max(MIN_CHECK_SECONDS, seconds))

    async def _wait_replaced(self) -> None:
        """Wait until another process replaces the certificate, which may make renewal due much sooner."""
        while True:
            await asyncio.sleep(FILE_POLL_SECONDS)
            if (await asyncio.to_thread(self._files.expiry_times)).get("leaf") != self._known_expiry:
                return

    async def _renew(self, current: Credentials) -> None:
        path = self._files.certificate
        # Kubernetes mounts a Secret read-only and through symbolic links. Such a certificate must be renewed
        # in the Secret itself.
        if path.is_symlink() or not os.access(path.parent, os.W_OK):
            raise RenewalError(
                f"{path} is read-only or a symbolic link, so it is not renewed automatically: renew its "
                "source with clustercli pki renew --dir DIR"
            )
        certificate_pem = await self._request(current)
        try:
            await asyncio.to_thread(replace_certificate, self._files, current, certificate_pem)
        except OSError as error:
            raise RenewalError(f"cannot write {path}: {error.strerror}") from error
        expiry = pki.load_certificate(certificate_pem).not_valid_after_utc
        self._known_expiry = expiry.timestamp()
        log.info("Certificate renewed", expires=expiry.isoformat())

    async def _request(self, current: Credentials) -> bytes:
        request = pki_pb2.RenewCertificateRequest(request_pem=current.signing_request())
        failures = []
        for host in self._hosts:
            async with grpc.aio.secure_channel(str(host), channel_credentials(current), _OPTIONS) as channel:
                stub: pki_pb2_grpc.PkiServiceAsyncStub = pki_pb2_grpc.PkiServiceStub(channel)
                try:
                    reply = await stub.RenewCertificate(request, timeout=CALL_SECONDS)
                    return reply.certificate_pem.encode()
                except grpc.aio.AioRpcError as error:
                    # Omit an outage's details, which vary between attempts, so that `check` logs it once.
                    outage = error.code() in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}
                    failures.append(f"{host}: {'unavailable' if outage else error.details()}")
        raise RenewalError(f"no host renewed {self._files.certificate}: {'; '.join(failures)}")
