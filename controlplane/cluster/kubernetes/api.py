"""A thin client of the Kubernetes API, which authenticates as the pod's service account."""

from __future__ import annotations

import base64
import json
import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any

from controlplane.base.addresses import HostPort

# Contains `token`, `ca.crt` and `namespace`. Each call rereads these files, because the kubelet rotates them.
SERVICE_ACCOUNT_DIR = Path("/var/run/secrets/kubernetes.io/serviceaccount")
CALL_SECONDS = 5.0
# Kubernetes limits an object to about 1 MiB.
MAX_RESPONSE_BYTES = 4 << 20


class KubernetesError(Exception):
    """A call failed. `status` is the HTTP status, or None if the API server did not respond."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class Secret:
    """The decoded values of a Secret, and its `resourceVersion`."""

    data: Mapping[str, str] = field(repr=False)
    version: str


class KubernetesApi:
    """Calls the API server. Each call takes at most `CALL_SECONDS`, and is not retried."""

    async def read_secret(self, name: str, namespace: str | None = None) -> Secret:
        """Read a Secret that the Helm chart created. `namespace` defaults to the pod's Kubernetes namespace.

        Raises:
            KubernetesError: The Secret is missing, or the call failed.
        """
        try:
            document = await self._call("GET", "api/v1", f"secrets/{name}", namespace)
        except KubernetesError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                raise KubernetesError(
                    f"the Secret {name} is missing: run `helm upgrade` on the storage release to create it",
                    error.status,
                ) from error
            raise
        values = document.get("data", {}).items()
        data = {key: base64.b64decode(value).decode(errors="replace") for key, value in values}
        return Secret(data, document["metadata"]["resourceVersion"])

    async def write_secret(self, name: str, data: Mapping[str, str], previous: Secret) -> bool:
        """Update a Secret in the pod's namespace, unless it has changed since it was read.

        Args:
            name: The Secret.
            data: The values to set. Other keys are unchanged.
            previous: The result of `read_secret`.

        Returns:
            False if another writer has changed the Secret since `previous` was read.

        Raises:
            KubernetesError: The call failed. After a timeout, the write may have happened.
        """
        values = {key: base64.b64encode(value.encode()).decode() for key, value in data.items()}
        body = {"metadata": {"resourceVersion": previous.version}, "data": values}
        try:
            await self._call("PATCH", "api/v1", f"secrets/{name}", body=body)
        except KubernetesError as error:
            if error.status == HTTPStatus.CONFLICT:
                return False
            raise
        return True

    async def read_config_map(self, name: str) -> Mapping[str, str]:
        """Return the data of a ConfigMap in the pod's namespace.

        Raises:
            KubernetesError: The ConfigMap is missing, or the call failed.
        """
        return dict((await self._call("GET", "api/v1", f"configmaps/{name}")).get("data", {}))

    async def read_replicas(self, statefulset: str) -> int:
        """Return the desired number of a StatefulSet's pods.

        Raises:
            KubernetesError: The StatefulSet is not in the pod's namespace, or the call failed.
        """
        scale = await self._call("GET", "apis/apps/v1", f"statefulsets/{statefulset}/scale")
        return int(scale["spec"].get("replicas", 0))

    async def _call(
        self, method: str, group: str, path: str, namespace: str | None = None, body: object = None
    ) -> Any:
        import aiohttp  # noqa: PLC0415 - saves memory and startup time outside Kubernetes

        try:
            # The kubelet sets these variables in every container.
            host = os.environ["KUBERNETES_SERVICE_HOST"]
            server = HostPort(host, int(os.environ["KUBERNETES_SERVICE_PORT"]))
            token = (SERVICE_ACCOUNT_DIR / "token").read_text().strip()
            namespace = namespace or (SERVICE_ACCOUNT_DIR / "namespace").read_text().strip()
            context = ssl.create_default_context(cafile=SERVICE_ACCOUNT_DIR / "ca.crt")
        except (KeyError, OSError) as error:
            raise KubernetesError(
                f"no access to the Kubernetes API ({error!r}): run in a pod, with the service account's "
                f"token at {SERVICE_ACCOUNT_DIR}"
            ) from error
        url = f"{server.url('https')}/{group}/namespaces/{namespace}/{path}"
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
        try:
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=CALL_SECONDS)) as session,
                session.request(
                    method, url, json=body, headers=headers, ssl=context, allow_redirects=False
                ) as response,
            ):
                content = b""
                while chunk := await response.content.read(MAX_RESPONSE_BYTES - len(content)):
                    content += chunk
                document = json.loads(content)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise KubernetesError(
                f"the Kubernetes API at {server} is unavailable ({type(error).__name__}): check the API "
                "server, and that network policies let this pod reach it"
            ) from error
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            reason = document.get("message") if isinstance(document, dict) else None
            raise KubernetesError(f"Kubernetes API: {reason or response.reason}", response.status)
        return document
