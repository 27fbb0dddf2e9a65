"""Collect the inputs of `decision.formation`, and run the steps that it returns."""

from __future__ import annotations

import asyncio
import os
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from akv.v1 import cluster_pb2
from controlplane.base.addresses import HostPort
from controlplane.base.files import write_atomically
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.request_errors import PermissionDenied, RequestError
from controlplane.base.tasks import run_periodically, until_first
from controlplane.cluster.decision.formation import ClusterRecord, Found, Host, Join, Save, Wait, next_step
from controlplane.cluster.kubernetes.api import KubernetesApi, KubernetesError, Secret
from controlplane.cluster.kubernetes.gateways import GatewaySecrets
from controlplane.cluster.membership import peer_client
from controlplane.cluster.membership.bootstrap import ClusterJoiner
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings
from controlplane.etcd.errors import StoreError
from controlplane.model.nvme import new_card_key
from controlplane.security import pki

POLL_SECONDS = 1.0
# Marker file that records that this pod has been in the cluster. The file is in the admin socket's directory,
# which lasts as long as the pod.
JOINED_FILE = "joined"

log = get_logger("kubernetes")


@dataclass
class StoragePod:
    """Creates or joins the cluster for this pod. A failed step never stops a running etcd member.

    Attributes:
        is_enabled: Returns True while a quorum confirms that this host is in the cluster.
        is_leader: Returns True while this host leads.
    """

    settings: ClusterSettings
    api: KubernetesApi
    local: LocalMember
    credentials: HostCredentials
    joiner: ClusterJoiner
    gateways: GatewaySecrets
    is_enabled: Callable[[], bool]
    is_leader: Callable[[], bool]

    def __post_init__(self) -> None:
        settings = self.settings
        assert settings.statefulset is not None, "checked by the caller"
        assert settings.dhchap_secret_file is not None, "checked with the settings"
        self._statefulset, self._key_file = settings.statefulset, settings.dhchap_secret_file
        self._secret_name = f"{settings.statefulset}-cluster"
        self._joined_file = settings.admin_socket.with_name(JOINED_FILE)
        self._problem = ChangeDetector()

    async def run(self) -> None:
        """Run until cancelled."""
        await until_first(self._take_steps(), run_periodically(self._remember_joined, POLL_SECONDS))

    async def _take_steps(self) -> None:
        while True:
            try:
                problem = await self.step()
            except (KubernetesError, RequestError, StoreError, pki.PkiError, OSError) as error:
                problem = str(error)
            if self._problem.changed(problem) and problem is not None:
                log.warning("waiting", reason=problem, record=self._secret_name)
            await asyncio.sleep(self.settings.cycle_seconds if self.is_enabled() else POLL_SECONDS)

    async def _remember_joined(self) -> None:
        if self.is_enabled() and not self._joined_file.exists():
            with suppress(OSError):  # the next call retries
                self._joined_file.touch()

    async def step(self) -> str | None:
        """Run the next step of cluster formation. Return the reason if the pod must wait, otherwise None."""
        secret = await self.api.read_secret(self._secret_name)
        record = _decode(secret) if secret.data else None
        match next_step(record, await self._observe(record)):
            case Save(new, reason):
                if await self.api.write_secret(self._secret_name, _encode(new), secret):
                    log.info("cluster Secret updated", reason=reason, holders=sorted(new.holders))
            case Found():
                await self._found(secret, record.card_key if record is not None else "")
            case Join(via):
                log.info("joining", via=via)
                await self.joiner.join(self._api_of(via))
            case Wait(reason):
                return reason
            case None:
                assert record is not None, "a member restores an empty record"
                self._store_card_key(record.card_key)
                if self.is_leader():
                    await self.gateways.publish(self._card_key())
        return None

    async def _observe(self, record: ClusterRecord | None) -> Host:
        host = Host(self.settings.host)
        if record is None or not record.ca_pem:
            count = await self.api.read_replicas(self._statefulset)
            host = replace(host, replicas=frozenset(f"{self._statefulset}-{index}" for index in range(count)))
        if (membership := self.local.membership) is not None:
            holders = frozenset({host.name, *(peer.host for peer in membership.peers)})
            return replace(host, own=_record(holders, self.credentials.load_authority(), self._card_key()))
        if record is None or not record.ca_pem:
            return host
        # Querying the other hosts requires a certificate, so sign one with the CA from the Secret.
        authority = pki.load_authority(record.ca_pem.encode(), record.ca_key_pem.encode(), pki.utc_now())
        self.credentials.adopt_authority(authority)
        self._store_card_key(record.card_key)
        peers = sorted(record.holders - {host.name})
        for peer, cluster in zip(peers, await asyncio.gather(*map(self._cluster_of, peers)), strict=True):
            if cluster is not None:
                disabled = any(entry.host == host.name and not entry.enabled for entry in cluster.hosts)
                return replace(host, via=peer, removed=disabled and self._joined_file.exists())
        return host

    async def _cluster_of(self, peer: str) -> cluster_pb2.GetClusterResponse | None:
        """Return the cluster state from `peer`, or None if the peer has no quorum or does not respond.

        Raises:
            PermissionDenied: The peer rejects this host.
        """
        try:
            return await peer_client.cluster_of(self.credentials, str(self._api_of(peer)))
        except PermissionDenied:
            raise
        except RequestError:
            return None

    async def _found(self, secret: Secret, card_key: str) -> None:
        """Create a cluster with a new CA, unless the Secret has changed since it was read.

        `card_key` is the DH-HMAC-CHAP key of a lost cluster, or empty. The key is reused, because running
        cards may have loaded it.
        """
        authority = pki.create_authority(self._statefulset, str(uuid.uuid4()), pki.utc_now())
        record = _record(frozenset({self.settings.host}), authority, card_key or self._card_key())
        if await self.api.write_secret(self._secret_name, _encode(record), secret):
            log.info("founding a cluster", reason="no pod has cluster data")
            self.joiner.found(self._statefulset, authority)

    def _api_of(self, peer: str) -> HostPort:
        domain = self.settings.address.removeprefix(self.settings.host)
        return HostPort(peer + domain, self.settings.api_port)

    def _card_key(self) -> str:
        """Return the key in AWC_DHCHAP_SECRET_FILE, or a new one if there is no such file."""
        try:
            return self._key_file.read_text(errors="replace")
        except FileNotFoundError:
            return new_card_key()

    def _store_card_key(self, key: str) -> None:
        """Write the cards' key to AWC_DHCHAP_SECRET_FILE.

        A file in a read-only directory contains a key that an administrator supplied, and is left unchanged.
        """
        directory = self._key_file.parent
        directory.mkdir(parents=True, exist_ok=True)
        if os.access(directory, os.W_OK):
            if self._card_key() != key:
                write_atomically(self._key_file, key, 0o640)
        elif not self._key_file.exists():
            raise RequestError(
                f"the cards' key {self._key_file} is missing, and its directory is read-only: store it under "
                f"`{self._key_file.name}` in the Secret of dhchap.existingSecret, or check the volume's owner"
            )


def _record(holders: frozenset[str], authority: pki.Authority, card_key: str) -> ClusterRecord:
    return ClusterRecord(
        holders, authority.certificate_pem.decode(), pki.key_pem(authority.key).decode(), card_key
    )


def _encode(record: ClusterRecord) -> dict[str, str]:
    return {
        "holders": " ".join(sorted(record.holders)),
        "ca.pem": record.ca_pem,
        "ca.key": record.ca_key_pem,
        "dhchap.key": record.card_key,
    }


def _decode(secret: Secret) -> ClusterRecord:
    # A missing field must not be read as an empty list, which would permit the creation of a second cluster.
    if "holders" not in secret.data:
        raise RequestError(
            "the cluster's Secret was not written by awide-cluster: delete it and run `helm upgrade`"
        )
    keys = (secret.data.get(name, "") for name in ("ca.pem", "ca.key", "dhchap.key"))
    return ClusterRecord(frozenset(secret.data["holders"].split()), *keys)
