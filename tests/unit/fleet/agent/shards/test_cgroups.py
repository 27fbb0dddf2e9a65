"""Setting up cgroup limits."""

from __future__ import annotations

from pathlib import Path

from controlplane.fleet.agent.shards.cgroups import ANCHOR, Cgroups
from controlplane.fleet.agent.shards.spec import ShardSpec, validate_spec


def spec(**fields: object) -> ShardSpec:
    base: dict[str, object] = {"argv": ("/bin/true",), "engine": "process", "engine_version": ""}
    names = {"shard_id": "s", "replica_id": "r", "model": "m", "profile": "p", "generation": 1}
    return validate_spec(ShardSpec(**{**base, **names, **fields}))  # type: ignore[arg-type]


def test_limits_in_a_delegated_cgroup(tmp_path: Path) -> None:
    """Uses plain files, because test machines may not delegate the memory controller."""
    (tmp_path / "cgroup.controllers").write_text("cpu memory pids\n")
    (tmp_path / "cgroup.procs").write_text("10\n11\n")
    groups = Cgroups(tmp_path)
    groups.set_up()
    assert groups.problem is None
    assert (tmp_path / ANCHOR / "cgroup.procs").read_text() == "11"
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+memory +pids"
    limited = groups.prepare(spec(memory_bytes=1 << 30))
    assert limited.cgroup == str(tmp_path / "shard-s")
    assert (tmp_path / "shard-s" / "memory.max").read_text() == str(1 << 30)
    assert (tmp_path / "shard-s" / "memory.oom.group").read_text() == "1"


def test_unusable_cgroup_root_is_reported(tmp_path: Path) -> None:
    for root, reason in ((None, "not set"), (tmp_path / "none", "No such file")):
        groups = Cgroups(root)
        groups.set_up()
        assert reason in str(groups.problem)
        assert groups.prepare(spec(memory_bytes=1)).cgroup == ""
    (tmp_path / "cgroup.controllers").write_text("cpu\n")
    groups = Cgroups(tmp_path)
    groups.set_up()
    assert "has no controller memory" in str(groups.problem)
