"""Identifies the models and files in an engine's settings by their content, regardless of their path."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from akv_client.identity.hub import find_snapshot, hub_commit, is_as_downloaded
from akv_client.identity.model_files import (
    is_model_directory,
    is_weights,
    list_checkpoint,
    list_model_files,
    read_json,
)
from akv_client.identity.snapshot import hash_file

# Configuration fields that do not affect the KV. They record the configuration's origin, or affect only the
# choice of tokens.
_IGNORED_FIELDS = {
    "_commit_hash",
    "_name_or_path",
    "base_model_name_or_path",
    "chat_template",
    "name_or_path",
    "transformers_version",
}
_MODEL_FIELD_ENDINGS = ("model_id", "_tower")
_PATH_FIELD_ENDINGS = ("path", "file", "dir", *_MODEL_FIELD_ENDINGS)
_EXPLICIT_PATH = re.compile(r"\.{0,2}/.*\w")  # Excludes "/" and "./", which may be vocabulary tokens.


def describe_remote_code(auto_map: Mapping[str, object], revision: str | None) -> object:
    """Return the commits of the code that a configuration's `auto_map` takes from other repositories.

    Args:
        auto_map: Its values are "module.Class" or "repository--module.Class".
        revision: The revision of the code, if it is specified separately from the model's revision.
    """
    references = [value for value in auto_map.values() if isinstance(value, str) and "--" in value]
    return {hub_commit(reference.partition("--")[0], revision) for reference in references}


class Sources:
    """Describes sources, which are local directories and files, and Hub repositories.

    Every method returns data for `keys.fingerprint`, may block while it reads files, and raises `OSError` if
    a read fails. Not thread-safe.
    """

    def __init__(self) -> None:
        self._open_paths: list[Path] = []

    def files(self, source: str, revision: str | None = None) -> object:
        """Describe the files of a source except its checkpoint, which `identify_checkpoint` covers.

        Args:
            source: A local directory or file, or a Hub repository. Any other source is identified by name.
            revision: The branch, tag or commit of a Hub repository.
        """
        if snapshot := find_snapshot(source, revision):
            # A snapshot contains only the files downloaded so far. So identify it by its commit, and describe
            # only the files that differ from the commit.
            files = list_model_files(snapshot)
            edited = {name: file for name, file in files.items() if not _is_part_of_commit(file)}
            return [snapshot.name, self._describe_files(snapshot, edited)]
        if not os.path.exists(source):
            return [source, getattr(revision, "resolved", revision)]
        return self._describe_files(Path(source), list_model_files(Path(source)))

    def settings(self, value: object, field: str = "") -> object:
        """Return JSON-like settings with each path replaced by the content of the file or model there.

        Args:
            value: The settings.
            field: The name of the field that contains `value`. A name such as "scales_path" marks a relative
                path.
        """
        if isinstance(value, Mapping):
            names = value.keys() - _IGNORED_FIELDS
            return {str(name): self.settings(value[name], str(name)) for name in names}
        if isinstance(value, (list, tuple)):
            return [self.settings(item, field) for item in value]
        if not isinstance(value, str):
            return value
        may_be_path = field.endswith(_PATH_FIELD_ENDINGS) or _EXPLICIT_PATH.match(value)
        return self._follow(value, field) if may_be_path else value

    def _describe_files(self, source: Path, files: Mapping[str, Path]) -> object:
        description = {}
        self._open_paths.append(source.resolve())
        for name, file in files.items():
            config = read_json(file) if name.endswith("config.json") else None
            description[name] = hash_file(file) if config is None else self.settings(config)
        self._open_paths.pop()
        return description

    def _follow(self, reference: str, field: str) -> object:
        is_readable = os.path.exists(reference) and os.access(reference, os.R_OK)
        if not is_readable:
            commit = hub_commit(reference) if field.endswith(_MODEL_FIELD_ENDINGS) else None
            return commit or reference
        path = Path(reference).resolve()
        if path.is_file():
            return hash_file(path)
        if path in self._open_paths:  # A configuration refers to its own directory.
            return {"enclosing source": self._open_paths.index(path)}
        # Identify any other directory by its path. It may hold data sets or logs that are too large to hash.
        if not is_model_directory(path):
            return reference
        # Hash the referenced model's checkpoint here, because the main model's code may load it without using
        # the engine's loader.
        return [*map(hash_file, sorted(list_checkpoint(path))), self.files(reference)]


def _is_part_of_commit(file: Path) -> bool:
    """Return True if a snapshot's file is unmodified since its download.

    A weight file counts as unmodified if it is a symbolic link, as the Hub client creates it. Its content is
    not checked, because such files are slow to hash and are not edited by hand.
    """
    return file.is_symlink() if is_weights(file) else is_as_downloaded(file)
