"""This host's copy of the revoked certificate names, which its API and its etcd member enforce."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.security.host_credentials import CRL_FILE, write_revocation_list
from controlplane.etcd.errors import StoreError
from controlplane.etcd.pki_records import read_name, read_names
from controlplane.security.credentials import CredentialFiles

log = get_logger("pki")


class Revocations:
    """Cached set of revoked names. Keeps its last value while etcd is unavailable.

    The set is saved in `file`, because a restarted host serves recovery calls before it can read etcd. etcd's
    revocation list is kept next to `credentials`.
    """

    def __init__(self, connection: EtcdConnection, file: Path, credentials: CredentialFiles) -> None:
        self._connection = connection
        self._file = file
        self._credentials = credentials
        self.names: frozenset[str] = frozenset()
        with suppress(FileNotFoundError):
            self.names = frozenset(file.read_text(encoding="utf-8", errors="replace").split())
        self._logged = self._saved = self.names
        # The names and the content of the last revocation list written.
        self._listed: tuple[frozenset[str], bytes] | None = None

    def __contains__(self, name: object) -> bool:
        return name in self.names

    async def confirm(self, name: str) -> None:
        """Add `name` to the set if its record in etcd is marked as revoked."""
        with suppress(StoreError, RequestError):
            record = await read_name(self._connection.client, name)
            if record is not None and record.revoked:
                self.names |= {name}

    async def cycle(self) -> None:
        """Refresh the set from etcd, and update the saved copy and etcd's certificate revocation list."""
        with suppress(StoreError, RequestError):
            records = await read_names(self._connection.client)
            self.names = frozenset(record.name for record in records if record.revoked)
        if self.names != self._logged:
            self._logged = self.names
            log.info("revoked names", names=sorted(self.names))
        try:
            if self.names != self._saved:
                write_atomically(self._file, "\n".join(sorted(self.names)), 0o600)
                self._saved = self.names
            # Also check the file's content: etcd refuses every client while the list is missing or damaged.
            crl = self._credentials.ca.with_name(CRL_FILE)
            current = crl.exists() and self._listed == (self.names, crl.read_bytes())
            if not current and self._credentials.exist():
                write_revocation_list(self._credentials, self.names)
                self._listed = self.names, crl.read_bytes()
        except OSError as error:
            log.warning("cannot save the revoked names", file=error.filename, reason=error.strerror)
