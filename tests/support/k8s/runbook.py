"""Executes the shell blocks of the manual's Kubernetes pages unchanged."""

from __future__ import annotations

import re
import shutil
import tempfile
from collections import deque

from tests.support.k8s.commands import Namespace, run
from tests.support.k8s.control_plane import KUBECONFIG
from tests.support.paths import REPO_ROOT
from tests.support.runbook import read_section

_BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)


class Runbook:
    """One section, with the shell variables that it asks the reader to set."""

    def __init__(self, title: str, namespace: Namespace, **variables: object) -> None:
        self._blocks = deque(_BLOCK.findall(read_section(title, "*/kubernetes.md")))
        self._namespace = namespace
        self._variables = [f"{name}={value}" for name, value in variables.items()]

    def step(self) -> str:
        """Run the next block and return its output. Raises CommandError."""
        with tempfile.TemporaryDirectory() as directory:
            kubeconfig = shutil.copy(KUBECONFIG, directory)
            shell = ("env", f"--chdir={REPO_ROOT}", f"KUBECONFIG={kubeconfig}", *self._variables)
            run(*shell, "kubectl", "config", "set-context", "--current", "--namespace", self._namespace.name)
            return run(*shell, "bash", "-euo", "pipefail", "-c", self._blocks.popleft())
