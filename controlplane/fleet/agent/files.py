"""The agent's state files: small JSON documents that are replaced atomically."""

from __future__ import annotations

import json
import os
from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from controlplane.base.config.errors import first_problem
from controlplane.base.files import NotReadableError, read_bounded, replace_durably, write_atomically

MAX_DOCUMENT_BYTES = 1 << 20

T = TypeVar("T")


class DocumentError(Exception):
    """A state file is unreadable or invalid."""


def write_document(path: Path, document: Any) -> None:
    """Durably replace `path` with a dataclass as JSON, with mode 0600.

    Raises:
        OSError: The write failed.
    """
    text = json.dumps(asdict(document), indent=1, sort_keys=True)
    # The agent and its shims write concurrently, so each uses its own temporary file.
    write_atomically(path, text, 0o600, writer=str(os.getpid()))


def reserve_space(path: Path, size: int) -> None:
    """Allocate `size` bytes for a later `write_reserved`.

    Raises:
        OSError: The file cannot be written.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    with open(descriptor, "wb") as file:
        file.write(b" " * size)


def write_reserved(path: Path, reserve: Path, document: Any) -> None:
    """Write a document even on a full disk, by reusing the file `reserve` that `reserve_space` allocated.

    The document is padded with spaces. A reservation can be used only once.
    """
    text = json.dumps(asdict(document), sort_keys=True).encode()
    descriptor = os.open(reserve, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    with open(descriptor, "wb") as file:
        file.write(text.ljust(os.fstat(descriptor).st_size))
    replace_durably(reserve, path)


def read_document(path: Path, schema: type[T]) -> T | None:
    """Read and validate a document. Unknown fields are ignored, so that the agent can be downgraded.

    Args:
        path: The JSON file.
        schema: The dataclass to build.

    Returns:
        The document, or None if the file does not exist.

    Raises:
        DocumentError: The file is unreadable or does not match the schema.
    """
    try:
        value = json.loads(read_bounded(path, MAX_DOCUMENT_BYTES))
    except FileNotFoundError:
        return None
    except (OSError, NotReadableError, ValueError, RecursionError) as error:
        raise DocumentError(f"{path} can't be read: {error}") from error
    try:
        return TypeAdapter(schema).validate_python(value)
    except ValidationError as error:
        raise DocumentError(f"{path} is invalid: {first_problem(error)}") from error
