"""The warnings of `doctor --node` for an agent that is not root."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.fleet.agent.access_checks import AccessChecks
from controlplane.fleet.agent.shards.cgroups import Cgroups
from tests.support.users import as_nobody


@pytest.mark.root
def test_each_denial_is_a_warning_until_it_is_fixed(short_path: Path) -> None:
    short_path.chmod(0o755)
    for name in ("infiniband", "weights", "cgroup"):
        (short_path / name).mkdir()
    for name in ("nvidia0", "infiniband/umad0", "gateway.sock", "cgroup/cgroup.procs"):
        (short_path / name).touch(0o600)
    (short_path / "cgroup/cgroup.controllers").write_text("memory pids")

    def warnings() -> list[str]:
        cgroups = Cgroups(short_path / "cgroup")
        with as_nobody():
            cgroups.set_up()
            checks = AccessChecks(
                [short_path / "weights"], short_path / "gateway.sock", cgroups, False, dev=short_path
            )
            return [check.name for check in checks.run()]

    assert warnings() == ["gpu access", "fabric access", "weights access", "gateway access", "memory limits"]
    for path in short_path.rglob("*"):
        path.chmod(0o777)
    assert warnings() == []
