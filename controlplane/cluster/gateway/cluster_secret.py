"""Copies the gateway's credentials and the cards' key from a Kubernetes Secret to files."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

from controlplane.base.backoff import Backoff
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.tasks import take_event
from controlplane.cluster.kubernetes.api import KubernetesApi, KubernetesError
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.security import pki
from controlplane.security.credentials import (
    CA_FILE,
    CARD_KEY_FILE,
    CERTIFICATE_FILE,
    KEY_FILE,
    CredentialsError,
)

MIN_RETRY_SECONDS = 1.0
MAX_RETRY_SECONDS = 10.0
# Interval between reads of the Secret while the credentials work.
REFRESH_SECONDS = 60.0

log = get_logger("credentials")


class ClusterSecret:
    """Keeps the credential files in sync with the Secret in which the storage pods publish credentials.

    While the Secret cannot be read, the files stay unchanged.

    Args:
        config: Specifies the Secret and the files.
        api: The Kubernetes API.
        changed: Called after files were replaced.

    Attributes:
        cluster_uuid: The cluster that the credentials belong to, or None until valid files exist.
    """

    def __init__(self, config: GatewayConfig, api: KubernetesApi, changed: Callable[[], None]) -> None:
        files = config.cluster_credentials()
        assert config.cluster_secret is not None, "checked by the caller"
        assert files is not None, "checked with the settings"
        self._namespace, _, self._name = config.cluster_secret.partition("/")
        self._api = api
        self._changed = changed
        self._files = files
        self._paths = {CA_FILE: files.ca, KEY_FILE: files.key, CERTIFICATE_FILE: files.certificate}
        if config.dhchap_secret_file is not None:
            self._paths[CARD_KEY_FILE] = Path(config.dhchap_secret_file)
        self._problem: str | None = None
        self._cluster_changed = asyncio.Event()
        self.cluster_uuid: str | None = None
        with suppress(CredentialsError, pki.PkiError):
            self._load_cluster_uuid()

    async def run(self, is_stale: Callable[[], bool]) -> None:
        """Read the Secret periodically until cancelled.

        Reads are more frequent while `is_stale` reports a stale view of the cluster, because the cluster may
        have been re-created with new credentials.
        """
        backoff = Backoff(MIN_RETRY_SECONDS, MAX_RETRY_SECONDS)
        read_at = float("-inf")
        while True:
            if self._problem or is_stale() or time.monotonic() > read_at + REFRESH_SECONDS:
                await self.refresh()
                read_at = time.monotonic()
            await asyncio.sleep(backoff.next())

    async def wait_cluster_change(self, known_uuid: str | None) -> None:
        """Return once `cluster_uuid` differs from `known_uuid`. Supports one caller at a time."""
        while self.cluster_uuid == known_uuid:
            await take_event(self._cluster_changed, None)

    async def refresh(self) -> None:
        """Read the Secret and update the files. A persistent error is logged only once."""
        problem = None
        try:
            await self._copy()
        except (KubernetesError, CredentialsError, pki.PkiError, OSError) as error:
            problem = str(error)
            if isinstance(error, KubernetesError) and error.status == HTTPStatus.FORBIDDEN:
                problem += (
                    "; add this pod's namespace to storage.allowedNamespaces of the storage release, and "
                    "check cluster.release and cluster.namespace"
                )
        if problem is not None and problem != self._problem:
            log.warning("Credentials not fetched", source=f"{self._namespace}/{self._name}", reason=problem)
        self._problem = problem

    async def _copy(self) -> None:
        secret = await self._api.read_secret(self._name, self._namespace)
        if not self._paths.keys() <= secret.data.keys():
            raise CredentialsError("the storage pods have not published credentials yet; see their logs")
        outdated = {
            path: secret.data[name]
            for name, path in self._paths.items()
            if not path.exists() or path.read_bytes() != secret.data[name].encode()
        }
        # Do not await between the writes, or another task could connect with a mix of old and new files.
        for path, text in outdated.items():
            write_atomically(path, text, 0o640)
        self._load_cluster_uuid()
        if outdated:
            log.info("Credentials fetched", cluster_uuid=self.cluster_uuid)
            self._changed()

    def _load_cluster_uuid(self) -> None:
        self.cluster_uuid = pki.cluster_uuid_of(self._files.load(allow_expired=True).certificate)
        self._cluster_changed.set()
