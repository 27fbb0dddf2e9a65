"""Mutual TLS for HTTP between cluster hosts and exporters."""

from __future__ import annotations

import ssl
from pathlib import Path

from controlplane.security.credentials import CredentialFiles, CredentialsError

_FileVersions = tuple[tuple[int, int], ...]


class HttpTls:
    """An SSL context for mutual TLS 1.3 that is rebuilt when its credential files change.

    Args:
        files: This side's credentials, which are not read until `context` is called.
        server: Build a server's context instead of a client's.
        peer_ca: The CA that verifies peers. Defaults to the issuer of this side's certificate.
    """

    def __init__(self, files: CredentialFiles, *, server: bool, peer_ca: Path | None = None) -> None:
        self.files = files
        self._peer_ca = peer_ca or files.ca
        self._server = server
        self._state: _FileVersions = ()
        self._context: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext:
        """Return the context for the most recent valid files.

        Raises:
            CredentialsError: The files have never been valid.
        """
        state = self._read_state()
        if self._context is None or state != self._state:
            try:
                self.files.load()
                self._context = self._build_context()
                self._state = state
            except (CredentialsError, OSError, ValueError) as error:
                if self._context is None:
                    raise CredentialsError(str(error)) from error
        return self._context

    def _build_context(self) -> ssl.SSLContext:
        side = ssl.PROTOCOL_TLS_SERVER if self._server else ssl.PROTOCOL_TLS_CLIENT
        context = ssl.SSLContext(side)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=self._peer_ca.read_text("ascii", "ignore"))
        try:
            context.load_cert_chain(self.files.certificate, self.files.key)
        except ssl.SSLError as error:  # OpenSSL is stricter about line ends than `CredentialFiles.load`.
            raise CredentialsError(
                f"OpenSSL cannot read {self.files.certificate} or {self.files.key} ({error}); save both as "
                "PEM with LF line ends"
            ) from error
        return context

    def _read_state(self) -> _FileVersions:
        try:
            stats = [path.stat() for path in (self._peer_ca, self.files.certificate, self.files.key)]
        except OSError:
            return ()
        return tuple((stat.st_mtime_ns, stat.st_ino) for stat in stats)
