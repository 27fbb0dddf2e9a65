"""Keep one Secret with gateway credentials for each allowed Kubernetes namespace.

RBAC lets a namespace read only its own Secret. All pods of a namespace share one certificate, because whoever
can create a pod in a namespace can impersonate its other pods. The cluster therefore keeps no per-pod
records.
"""

from __future__ import annotations

import hashlib
import itertools
import re
from collections.abc import Container, Mapping
from dataclasses import dataclass

from controlplane.base.request_errors import RequestError
from controlplane.cluster.kubernetes.api import KubernetesApi, KubernetesError
from controlplane.cluster.security.issuer import Issuer
from controlplane.security import pki
from controlplane.security.credentials import CA_FILE, CARD_KEY_FILE, CERTIFICATE_FILE, KEY_FILE

# The certificate name, including its prefix and number, must fit the 64 characters of an X.509 common name.
_MAX_NAMESPACE_LENGTH = 48
_MANAGED_NAME = re.compile(r"namespace\.[a-z0-9_-]+\.\d+", re.ASCII)


def certificate_name(namespace: str, revoked: Container[str]) -> str:
    """Return the certificate name `namespace.NAMESPACE.N` for the gateways of a Kubernetes namespace.

    A revoked name can never be used again, so N is the lowest number whose name is not in `revoked`.
    """
    # A shortened name cannot collide with a real namespace, because no namespace contains '_'.
    if len(namespace) > _MAX_NAMESPACE_LENGTH:
        digest = hashlib.sha256(namespace.encode()).hexdigest()[:16]
        namespace = f"{namespace[: _MAX_NAMESPACE_LENGTH - len(digest) - 1]}_{digest}"
    names = (f"namespace.{namespace}.{number}" for number in itertools.count(1))
    return next(name for name in names if name not in revoked)


@dataclass(frozen=True)
class GatewaySecrets:
    """Maintains the Secret `STATEFULSET-gateway-NAMESPACE` for each allowed Kubernetes namespace.

    The ConfigMap `STATEFULSET-access` lists the allowed namespaces.
    """

    statefulset: str
    api: KubernetesApi
    issuer: Issuer

    async def publish(self, card_key: str) -> None:
        """Issue and renew the certificates, and revoke those of namespaces that are no longer allowed.

        Args:
            card_key: The cards' DH-HMAC-CHAP key, which is stored in every Secret.

        Raises:
            KubernetesError: The list of namespaces cannot be read.
            RequestError: etcd is unavailable, or some Secrets could not be updated.
        """
        access = await self.api.read_config_map(f"{self.statefulset}-access")
        overview = await self.issuer.overview()
        revoked = {entry.name for entry in overview.certificates if entry.revoked}
        active = {entry.name for entry in overview.certificates} - revoked
        names = {
            namespace: certificate_name(namespace, revoked)
            for namespace in access.get("namespaces", "").split()
        }
        for name in filter(_MANAGED_NAME.fullmatch, active - {*names.values()}):
            await self.issuer.revoke(name)
        shared = {CA_FILE: overview.ca_pem, CARD_KEY_FILE: card_key}
        failures = []
        for namespace, name in names.items():
            try:
                await self._update(namespace, name, shared, registered=name in active)
            except (KubernetesError, RequestError) as error:
                failures.append(f"no credentials for namespace {namespace}: {error}")
        if failures:
            raise RequestError("; ".join(failures))

    async def _update(
        self, namespace: str, name: str, shared: Mapping[str, str], *, registered: bool
    ) -> None:
        secret_name = f"{self.statefulset}-gateway-{namespace}"
        secret = await self.api.read_secret(secret_name)
        identity = pki.Identity(pki.Role.GATEWAY, name)
        if registered and _is_current(secret.data, identity, shared):
            return
        key = pki.new_key()
        issued = await self.issuer.issue(identity.role, name, pki.make_request(key, identity).decode(), 0)
        own = {CERTIFICATE_FILE: issued.certificate_pem, KEY_FILE: pki.key_pem(key).decode()}
        await self.api.write_secret(secret_name, {**shared, **own}, secret)


def _is_current(data: Mapping[str, str], identity: pki.Identity, shared: Mapping[str, str]) -> bool:
    pem = data.get(CERTIFICATE_FILE, "").encode()
    try:
        valid = pki.identity_of(pem) == identity and not pki.needs_renewal(
            pki.load_certificate(pem), pki.utc_now()
        )
    except pki.PkiError:
        return False
    return valid and shared.items() <= data.items()
