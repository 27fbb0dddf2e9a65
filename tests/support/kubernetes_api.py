"""An in-memory Kubernetes API with one namespace."""

from __future__ import annotations

import copy
import itertools
from http import HTTPStatus
from typing import Any

from controlplane.cluster.kubernetes.api import KubernetesApi, KubernetesError


class FakeKubernetes(KubernetesApi):
    """Holds `objects` by path, such as `secrets/NAME`. While `error` is set, every call raises it."""

    def __init__(self) -> None:
        self.objects: dict[str, Any] = {}
        self.error: KubernetesError | None = None
        self._versions = itertools.count(1)

    def add_secret(self, name: str) -> None:
        """Create an empty Secret unless it exists, as Helm does."""
        self.objects.setdefault(f"secrets/{name}", {"metadata": {"resourceVersion": "0"}})

    async def _call(
        self, method: str, group: str, path: str, namespace: str | None = None, body: Any = None
    ) -> Any:
        if self.error is not None:
            raise self.error
        if path not in self.objects:
            raise KubernetesError("not found", HTTPStatus.NOT_FOUND)
        if method != "GET":
            current = self.objects[path]["metadata"]["resourceVersion"]
            if body["metadata"].get("resourceVersion") != current:
                raise KubernetesError("conflict", HTTPStatus.CONFLICT)
            self.objects[path] = {**body, "metadata": {"resourceVersion": str(next(self._versions))}}
        return copy.deepcopy(self.objects[path])
