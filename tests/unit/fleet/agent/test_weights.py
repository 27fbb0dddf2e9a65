"""Weights inventory, and removal with hostile paths and concurrent changes."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from controlplane.fleet.agent.launcher import paths_in
from controlplane.fleet.agent.weights import removal, roots
from controlplane.fleet.agent.weights.removal import RemovalError, empty_trash, remove_weights
from controlplane.fleet.agent.weights.roots import WeightRoot, read_weights, resolve_roots, size_of

PROC = Path("/proc")


class Node:
    """A local root, a shared root and a directory outside both."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.root, self.shared, self.outside = base / "w", base / "s", base / "precious"
        for folder in (self.root / "model", self.shared / "model", self.outside):
            folder.mkdir(parents=True)
            (folder / "file").write_bytes(b"x" * 4096)
        self.roots = [WeightRoot(self.root, self.root, False), WeightRoot(self.shared, self.shared, True)]

    def remove(self, path: Path | str, *in_use: str) -> int:
        return remove_weights(str(path), self.roots, in_use, PROC)

    def protected_files_exist(self) -> bool:
        return (self.outside / "file").exists() and (self.shared / "model" / "file").exists()


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path.resolve())


def test_a_model_is_removed_and_its_bytes_counted(node: Node) -> None:
    assert node.remove(node.root / "model") == 4096
    assert list(node.root.iterdir()) == []
    assert node.protected_files_exist()


def test_a_single_file_deep_in_a_model_is_removed(node: Node) -> None:
    assert node.remove(node.root / "model" / "file") == 4096
    assert (node.root / "model").is_dir()


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        ("", "not an absolute path"),
        ("model", "not an absolute path"),
        ("{root}/model\0", "not an absolute path"),
        ("/", "outside this node's"),
        ("/etc", "outside this node's"),
        ("{base}", "outside this node's"),
        ("{root}", "a weight root"),
        ("{root}/", "a weight root"),
        ("{root}//", "a weight root"),
        ("{root}/.", r"\. or \.\. in it"),
        ("{root}/../precious", r"\. or \.\. in it"),
        ("{root}/model/../../precious", r"\. or \.\. in it"),
        ("{root}x", "outside this node's"),
        ("{shared}/model", "shared weight root"),
        ("{root}/nothing", "does not exist"),
        ("{root}/model/file/deeper", "a link, or not a folder"),
        ("{root}/.akv-trash-1", "a temporary file of the agent"),
    ],
)
def test_unsafe_paths_are_rejected(node: Node, path: str, reason: str) -> None:
    text = path.format(root=node.root, shared=node.shared, base=node.base)
    with pytest.raises(RemovalError, match=reason):
        node.remove(text)
    assert (node.root / "model" / "file").exists()
    assert node.protected_files_exist()


def test_links_are_neither_followed_nor_removed(node: Node) -> None:
    (node.root / "link").symlink_to(node.outside)
    (node.root / "model" / "up").symlink_to("../../precious")
    for path in ("link", "link/file", "model/up", "model/up/file"):
        with pytest.raises(RemovalError, match="a link"):
            node.remove(node.root / path)
    node.remove(node.root / "model")
    assert node.protected_files_exist()


def test_root_may_be_configured_as_a_symlink(node: Node) -> None:
    (node.base / "alias").symlink_to(node.root)
    node.roots = resolve_roots([(node.base / "alias", False)], PROC)
    node.remove(node.base / "alias" / "model")
    assert not (node.root / "model").exists()


def test_weights_in_use_are_kept(node: Node) -> None:
    model = node.root / "model"
    for used in (model, model / "file", node.root):
        with pytest.raises(RemovalError, match="a shard uses"):
            node.remove(model, str(used))
    (node.base / "name").symlink_to(model)
    with pytest.raises(RemovalError, match="a shard uses"):
        node.remove(model, str(node.base / "name" / "file"))


def test_symlink_targets_are_kept(node: Node) -> None:
    (node.root / "other").mkdir()
    (node.root / "other" / "weights").symlink_to(node.root / "model" / "file")
    with pytest.raises(RemovalError, match="other/weights points to it"):
        node.remove(node.root / "model")
    node.remove(node.root / "other")
    node.remove(node.root / "model")
    assert node.protected_files_exist()


def test_symlinks_from_shared_roots_protect_their_targets(node: Node) -> None:
    (node.shared / "borrowed").symlink_to(node.root / "model")
    with pytest.raises(RemovalError, match="borrowed points to it"):
        node.remove(node.root / "model")


def test_nested_shared_root_is_kept(node: Node) -> None:
    inner = node.root / "model" / "inner"
    inner.mkdir()
    node.roots.append(WeightRoot(inner, inner, True))
    for path in (node.root / "model", inner / "x"):
        with pytest.raises(RemovalError, match=r"contains another|shared weight root"):
            node.remove(path)


def test_pipes_and_sockets_are_kept(node: Node) -> None:
    os.mkfifo(node.root / "pipe")
    with pytest.raises(RemovalError, match="neither a file nor a folder"):
        node.remove(node.root / "pipe")


def test_mounted_file_systems_are_kept(node: Node, tmp_path: Path) -> None:
    mounted = node.root / "model" / "mounted"
    mounted.mkdir()
    proc = tmp_path / "proc"
    (proc / "self").mkdir(parents=True)
    line = f"30 1 0:26 / {mounted} rw,relatime shared:1 - nfs4 server:/x rw\n"
    (proc / "self" / "mountinfo").write_text(line)
    with pytest.raises(RemovalError, match="mounted"):
        remove_weights(str(node.root / "model"), node.roots, (), proc)


def test_target_swapped_before_rename_is_restored(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def replace(target: removal.Target, roots: object) -> None:
        target.path.rename(node.base / "moved")
        target.path.symlink_to(node.outside)

    monkeypatch.setattr(removal, "_refuse_links", replace)
    with pytest.raises(RemovalError, match="replaced by something else"):
        node.remove(node.root / "model")
    assert (node.root / "model").is_symlink()
    assert (node.base / "moved" / "file").exists()
    assert node.protected_files_exist()


def test_symlink_race_never_escapes_the_root(node: Node) -> None:
    parent, aside = node.root / "way", node.root / "aside"
    stop = threading.Event()

    def swap() -> None:
        while not stop.is_set():
            with suppress(OSError):
                parent.rename(aside)
                parent.symlink_to(node.outside)
            with suppress(OSError):
                parent.unlink()
                aside.rename(parent)

    parent.mkdir()
    thread = threading.Thread(target=swap)
    thread.start()
    try:
        for number in range(300):
            for target in (parent, aside):
                with suppress(OSError):
                    (target / "file").write_bytes(b"%d" % number)
                    break
            (node.outside / "file").write_bytes(b"precious")
            with suppress(RemovalError):
                node.remove(parent / "file")
            assert (node.outside / "file").exists()
    finally:
        stop.set()
        thread.join()


def test_an_interrupted_removal_is_finished(node: Node) -> None:
    (node.root / "model").rename(node.root / ".akv-trash-00")
    (node.root / ".akv-trash-00" / "out").symlink_to(node.outside)
    (node.shared / ".akv-trash-00").mkdir()
    empty_trash(node.roots)
    assert list(node.root.iterdir()) == []
    assert (node.shared / ".akv-trash-00").exists()
    assert node.protected_files_exist()


def test_inventory_lists_models_only(node: Node) -> None:
    hub = node.root / "hub" / "models--a--b"
    (hub / "blobs").mkdir(parents=True)
    (hub / "blobs" / "1").write_bytes(b"y" * 8192)
    (hub / "snapshots").symlink_to("blobs")
    (node.root / "single.gguf").write_bytes(b"z" * 4096)
    (node.root / ".akv-part-x").write_bytes(b"z" * 4096)
    (node.root / "link").symlink_to(node.outside)
    found = {weights.path: (weights.size_bytes, weights.shared) for weights in read_weights(node.roots)}
    assert found == {
        str(hub): (8192, False),
        str(node.root / "model"): (4096, False),
        str(node.root / "single.gguf"): (4096, False),
        str(node.shared / "model"): (4096, True),
    }


def test_a_hard_link_counts_once(node: Node) -> None:
    os.link(node.root / "model" / "file", node.root / "model" / "again")
    assert size_of(node.root / "model") == 4096


def test_a_root_on_a_network_file_system_is_shared(node: Node, tmp_path: Path) -> None:
    proc = tmp_path / "proc"
    (proc / "self").mkdir(parents=True)
    lines = f"30 1 0:26 / {node.root} rw - nfs4 server:/x rw\n31 1 8:1 / / rw - ext4 /dev/sda rw\n"
    (proc / "self" / "mountinfo").write_text(lines)
    roots = resolve_roots([(node.root, False), (node.outside, False), (node.base / "none", False)], proc)
    assert [(root.path, root.shared) for root in roots] == [(node.root, True), (node.outside, False)]


def test_inventory_is_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(roots, "MAX_SETS", 3)
    for number in range(5):
        (tmp_path / f"w{number}").write_bytes(b"x")
    reported = roots.read_weights([roots.WeightRoot(tmp_path, tmp_path, shared=False)])
    assert [Path(one.path).name for one in reported] == ["w0", "w1", "w2"]


def test_non_utf8_names_are_escaped(node: Node) -> None:
    name = os.fsdecode(b"caf\xe9")
    (node.root / name).write_bytes(b"z" * 4096)
    found = [weights.path for weights in read_weights(node.roots)]
    assert found == [f"{node.root}/caf\\xe9", str(node.root / "model"), str(node.shared / "model")]
    (node.root / name).unlink()
    (node.root / name).symlink_to(node.root / "model")
    with pytest.raises(RemovalError, match=r"caf\\xe9 points to it") as kept:
        node.remove(node.root / "model")
    str(kept.value).encode()


def test_bind_mounted_parent_is_kept(node: Node, tmp_path: Path) -> None:
    """A bind mount has the same device number, so only the mount table reveals it."""
    proc = tmp_path / "proc"
    (proc / "self").mkdir(parents=True)
    line = f"30 1 8:1 /srv/shared {node.root}/model rw,relatime shared:1 - ext4 /dev/sda rw\n"
    (proc / "self" / "mountinfo").write_text(line)
    with pytest.raises(RemovalError, match="mounted at"):
        remove_weights(str(node.root / "model" / "file"), node.roots, (), proc)
    assert (node.root / "model" / "file").exists()


@pytest.mark.parametrize(
    ("word", "kept"),
    [
        ("{root}/model", True),
        ("--model={root}/model/file", True),
        ("--draft={root}/other,{root}/model/file", True),
        ("{root}", True),
        ("/", False),
        ("{root}/mode", False),
        ("https://host{root}/model", False),
    ],
)
def test_paths_in_arguments_count_as_in_use(node: Node, word: str, kept: bool) -> None:
    used = paths_in(word.format(root=node.root))
    if kept:
        with pytest.raises(RemovalError, match="a shard uses"):
            node.remove(node.root / "model", *used)
    else:
        node.remove(node.root / "model", *used)
    assert (node.root / "model").exists() == kept


def test_cleanup_skips_removals_in_progress(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    delete = removal._delete

    def delete_after_cleanup(name: str, parent: int) -> None:
        empty_trash(node.roots)
        delete(name, parent)

    monkeypatch.setattr(removal, "_delete", delete_after_cleanup)
    assert node.remove(node.root / "model") == 4096
    assert list(node.root.iterdir()) == []
