"""Memory limits for shards, under a delegated cgroup v2 directory (`cgroup_root`).

<root>/anchor       processes moved out of <root>, which must not have both processes and child cgroups
<root>/shard-<id>   an engine and its descendants; the shim stays outside
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from controlplane.base.cgroups import own_cgroups
from controlplane.base.logging import get_logger
from controlplane.fleet.agent.shards.spec import ShardSpec, SpecError

ANCHOR = "anchor"
_CONTROLLERS = ("memory", "pids")

log = get_logger("cgroups")


class Cgroups:
    """Creates one cgroup per shard. If `problem` is set, shards run without limits."""

    def __init__(self, root: Path | None) -> None:
        self._root = root
        self.problem = "cgroup_root is not set" if root is None else None

    def set_up(self) -> None:
        """Enable the required controllers, or set `problem`."""
        root = self._root
        if root is None:
            return
        try:
            available = (root / "cgroup.controllers").read_text(encoding="ascii").split()
            missing = [name for name in _CONTROLLERS if name not in available]
            if missing:
                self.problem = f"{root} has no controller {missing[0]}: delegate it (Delegate=memory pids)"
                return
            # Moving a process between two cgroups requires write access to their common ancestor's
            # cgroup.procs.
            shared = next((group for group in own_cgroups() if root.is_relative_to(group)), root)
            if not os.access(shared / "cgroup.procs", os.W_OK):
                self.problem = f"engines cannot move to {root}: this user may not write {shared}/cgroup.procs"
                return
            (root / ANCHOR).mkdir(exist_ok=True)
            for pid in (root / "cgroup.procs").read_text(encoding="ascii").split():
                with suppress(ProcessLookupError):
                    (root / ANCHOR / "cgroup.procs").write_text(pid, encoding="ascii")
            enable = " ".join(f"+{name}" for name in _CONTROLLERS)
            (root / "cgroup.subtree_control").write_text(enable, encoding="ascii")
        except OSError as error:
            self.problem = f"{root} can't be used for limits: {error.strerror}"
        if self.problem:
            log.warning("Shard memory limits are disabled", reason=self.problem)

    def prepare(self, spec: ShardSpec) -> ShardSpec:
        """Create the shard's cgroup and return a spec that refers to it.

        If cgroups are unavailable, `spec` is returned unchanged.

        Raises:
            SpecError: The cgroup cannot be created or configured.
        """
        if self._root is None or self.problem:
            if spec.memory_bytes:
                log.warning("Shard memory limit is not enforced", shard=spec.shard_id, reason=self.problem)
            return spec
        path = self._root / f"shard-{spec.shard_id}"
        try:
            path.mkdir(exist_ok=True)
            limit = str(spec.memory_bytes) if spec.memory_bytes else "max"
            (path / "memory.max").write_text(limit, encoding="ascii")
            # On OOM, kill the whole engine instead of a single worker.
            (path / "memory.oom.group").write_text("1", encoding="ascii")
            with suppress(FileNotFoundError):  # no swap in this kernel
                (path / "memory.swap.max").write_text("0" if spec.memory_bytes else "max", encoding="ascii")
        except OSError as error:
            raise SpecError(
                f"shard {spec.shard_id}: cannot set limits in {path}: {error.strerror}"
            ) from error
        return replace(spec, cgroup=str(path))

    def release(self, spec: ShardSpec) -> None:
        """Remove the cgroup of an exited shard, if it is empty."""
        if spec.cgroup:
            with suppress(OSError):
                Path(spec.cgroup).rmdir()
