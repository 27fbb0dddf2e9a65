"""Wrappers of kubectl and podman, and the images that tests/k8s/build-images builds."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from tests.support.procs import wait_until

T = TypeVar("T")
TIMEOUT = 300
IMAGE = "localhost/akv:test"


class CommandError(Exception):
    """A command exited with a non-zero status."""


def image(stage: str) -> str:
    """Return the name of a helper image."""
    return f"localhost/akv-{stage}:test"


def run(*command: object, stdin: str = "") -> str:
    """Return a command's output. Raises CommandError if it fails."""
    words = [str(word) for word in command]
    result = subprocess.run(
        words, input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT, check=False
    )
    if result.returncode:
        raise CommandError(f"{' '.join(words)}: status {result.returncode}\n{result.stdout}{result.stderr}")
    return result.stdout


def succeeds(*command: object) -> bool:
    try:
        run(*command)
    except CommandError:
        return False
    return True


def wait_for(probe: Callable[[], T | None], what: str) -> T:
    """Like `wait_until`, but poll only once a second, for conditions that start a process."""
    return wait_until(probe, what, TIMEOUT, every=1)


def _read_api(path: str) -> Any:
    config = json.loads(Path(os.environ["KUBECONFIG"]).read_text())
    cluster, token = config["clusters"][0]["cluster"], config["users"][0]["user"]["token"]
    context = ssl.create_default_context(cafile=cluster["certificate-authority"])
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
    request = Request(f"{cluster['server']}/{path}", headers={"Authorization": f"Bearer {token}"})
    with opener.open(request, timeout=TIMEOUT) as response:
        return json.load(response)


class Namespace:
    """A new Kubernetes namespace that enforces a Pod Security level.

    If `level` is None, the caller must create the namespace.
    """

    def __init__(self, name: str, level: str | None = "restricted") -> None:
        self.name = name
        if level is None:
            return
        labels = {f"pod-security.kubernetes.io/{mode}": level for mode in ("enforce", "warn")}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
        wait_for(lambda: self.get("serviceaccounts")["items"], "the default service account exists")

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return run("kubectl", "--namespace", self.name, *arguments, stdin=stdin)

    def get(self, kind: str, which: str = "") -> Any:
        """Read objects by name or `--selector=LABELS`.

        The API is called directly, because tests poll this method and kubectl uses too much CPU.
        """
        group = {"endpointslices": "apis/discovery.k8s.io", "deployment": "apis/apps"}.get(kind, "api")
        query = f"?labelSelector={which.removeprefix('--selector=')}" if "=" in which else f"/{which}"
        return _read_api(f"{group}/v1/namespaces/{self.name}/{kind.removesuffix('s')}s{query}")

    def apply(self, manifest: dict[str, Any], *options: str) -> None:
        self.kubectl("apply", "--warnings-as-errors", "--filename=-", *options, stdin=json.dumps(manifest))
