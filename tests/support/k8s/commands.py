"""Wrappers of kubectl and podman, and the images that tests/k8s/build-images builds."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from typing import Any, TypeVar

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
    """Like `wait_until`, but slow enough for probes that start a process."""
    return wait_until(probe, what, TIMEOUT, every=1)


class Namespace:
    """A new Kubernetes namespace that enforces a Pod Security level."""

    def __init__(self, name: str, level: str = "restricted") -> None:
        self.name = name
        labels = {f"pod-security.kubernetes.io/{mode}": level for mode in ("enforce", "warn")}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
        wait_for(lambda: self.get("serviceaccounts")["items"], "the default service account exists")

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return run("kubectl", "--namespace", self.name, *arguments, stdin=stdin)

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def apply(self, manifest: dict[str, Any], *options: str) -> None:
        self.kubectl("apply", "--warnings-as-errors", "--filename=-", *options, stdin=json.dumps(manifest))
