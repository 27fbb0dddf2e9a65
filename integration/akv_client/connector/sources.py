"""Identifies the models and files that an engine's settings name by their content, whatever their path."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Mapping
from pathlib import Path

from akv_client.connector.model_files import (
    hash_file,
    hash_files,
    is_model_directory,
    is_weights,
    list_model_files,
    list_weight_files,
    read_json,
)

# Smaller tensor files, such as quantization scales, are hashed in spite of `model_id`.
LARGE_FILE_BYTES = 1 << 20

# These record where a configuration came from, or only choose tokens.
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
_EXPLICIT_PATH = re.compile(r"\.{0,2}/.*\w")  # Not "/" or "./", which are also tokens.
# These read the same files, and differ only in speed.
_DEFAULT_LOAD_FORMATS = {"auto", "safetensors", "fastsafetensors", "instanttensor", "runai_streamer"}


def describe_load_format(load_format: str, seed: int) -> object:
    """Describe how an engine chooses among a model's files, or makes up weights from its random `seed`."""
    if load_format in _DEFAULT_LOAD_FORMATS:
        return None
    return [load_format, seed if load_format == "dummy" else None]


def hub_commit(repository: str, revision: str | None = None) -> str | None:
    """Return the commit that the engine took from the Hugging Face Hub, if any, without using the network."""
    if resolved := getattr(revision, "resolved", None):  # The Hub client's `ResolvedRevision`.
        return str(resolved)
    try:
        from huggingface_hub import snapshot_download  # noqa: PLC0415 - only the engines depend on it

        snapshot = snapshot_download(
            repository, revision=revision, local_files_only=True, ignore_patterns="*"
        )
    except (ImportError, OSError, ValueError):
        return None
    return Path(snapshot).name


def describe_remote_code(auto_map: Mapping[str, object], source: str, revision: str | None) -> object:
    """Return the commits of the code that a configuration's `auto_map` takes from outside of the model.

    Args:
        auto_map: Its values are "module.Class" or "repository--module.Class".
        source: The model's Hub repository or path.
        revision: The revision of the code, if it has one of its own.
    """
    references = [value for value in auto_map.values() if isinstance(value, str) and "--" in value]
    repositories = {reference.partition("--")[0] for reference in references}
    if revision:
        repositories.add(source)
    return {hub_commit(repository, revision) for repository in repositories}


class Sources:
    """Describes sources: local directories and files by their hashes, and Hub repositories by their commit.

    Every method returns data for `keys.fingerprint`. It may block while it reads files, and raises `OSError`
    if that fails. Not thread-safe.

    Args:
        model_id: Stands for large weight files, and for sources that cannot be read, such as object stores.
        logger: A logger whose output the engine prints.
    """

    def __init__(self, model_id: str | None, logger: logging.Logger) -> None:
        self._model_id = model_id
        self._logger = logger
        self._hashes: dict[Path, dict[str, str]] = {}
        self._open_paths: list[Path] = []

    def weights(self, source: str, revision: str | None = None) -> object:
        """Describe a model's weights. Without a `model_id`, this reads all of a local model's weight files.

        Args:
            source: A local directory or file, or a Hub repository.
            revision: The branch, tag or commit of a Hub repository.

        Raises:
            ValueError: There is no `model_id`, no local weight file and no Hub commit.
        """
        description = self._model_id or self._read_weights(source, revision)
        if not description:
            raise ValueError(
                f"akv cannot identify the weights of {source}: found neither local files nor a Hub commit; "
                'set the connector option "model_id" to a name that changes whenever the weights do'
            )
        return description

    def auxiliary_model(self, source: str, revision: str | None = None) -> object:
        """Describe a draft model or an adapter. Engines with the same `model_id` may well differ in these.

        Raises:
            ValueError: As for `weights`.
        """
        weights = self._read_weights(source, revision) or [self.weights(source, revision), source, revision]
        return [weights, self.files(source, revision)]

    def files(self, source: str, revision: str | None = None) -> object:
        """Describe everything in a source but its large weight files."""
        if not os.path.exists(source):
            return hub_commit(source, revision) or revision
        description = {}
        self._open_paths.append(Path(source).resolve())
        for name, file in list_model_files(Path(source)).items():
            if is_weights(file) and file.stat().st_size >= LARGE_FILE_BYTES:
                continue
            config = read_json(file) if name.endswith("config.json") else None
            description[name] = hash_file(file) if config is None else self.settings(config)
        self._open_paths.pop()
        return description

    def settings(self, value: object, field: str = "") -> object:
        """Return JSON-like settings with each path replaced by the content of the file or model there.

        Args:
            value: The settings.
            field: Their name. A relative path is recognized by a name such as "scales_path".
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

    def _follow(self, reference: str, field: str) -> object:
        is_readable = os.path.exists(reference) and os.access(reference, os.R_OK)
        if not is_readable:
            commit = hub_commit(reference) if field.endswith(_MODEL_FIELD_ENDINGS) else None
            return commit or reference
        path = Path(reference).resolve()
        if path.is_file():
            return hash_file(path)
        if path in self._open_paths:  # A configuration names its own directory.
            return {"enclosing source": self._open_paths.index(path)}
        # Configurations also name directories of data sets and of logs, which can be of any size.
        if not is_model_directory(path):
            return reference
        return [self._model_id or self._read_weights(reference, None), self.files(reference)]

    def _read_weights(self, source: str, revision: str | None) -> object:
        if not os.path.exists(source):
            return hub_commit(source, revision)
        path = Path(source).absolute()
        if path not in self._hashes:
            self._logger.info("akv: hashing the weights in %s", source)
            self._hashes[path] = hash_files(list_weight_files(path))
        return self._hashes[path]
