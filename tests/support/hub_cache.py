"""Builds a Hugging Face cache without the network."""

import hashlib
from pathlib import Path


def add_snapshot(cache: Path, repository: str, model: Path, commit: str = "0", branch: str = "main") -> Path:
    """Add the files in `model` as the Hub client would download them, and return the snapshot's directory.

    Args:
        cache: The directory that `HF_HUB_CACHE` names.
        repository: Such as "someone/model".
        model: A local model.
        commit: One hex digit, which is repeated.
        branch: Points to the commit afterwards.
    """
    root = cache / f"models--{repository.replace('/', '--')}"
    snapshot = root / "snapshots" / (40 * commit)
    for directory in ("blobs", "refs"):
        (root / directory).mkdir(parents=True, exist_ok=True)
    (root / "refs" / branch).write_text(snapshot.name)
    for file in filter(Path.is_file, model.rglob("*")):
        content = file.read_bytes()
        blob = root / "blobs" / hashlib.sha1(b"blob %d\0%b" % (len(content), content)).hexdigest()
        blob.write_bytes(content)
        link = snapshot / file.relative_to(model)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(blob)
    return snapshot
