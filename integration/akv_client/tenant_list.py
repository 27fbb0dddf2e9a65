"""The connector option `tenants`, and the rule that assigns a request to a tenant by its `cache_salt`.

The rest of a salt is a secret. Users may paste whole salts into the list, so no message quotes a bad entry.
"""

from __future__ import annotations

import json
import logging
import os
import stat
import threading
from collections.abc import Iterable
from concurrent.futures import Future, wait

from akv_client.tenant_names import MAX_TENANTS, check_tenant_name

_POLL_SECONDS = 1.0
_FIRST_READ_SECONDS = 30.0
_MAX_FILE_BYTES = 1 << 20


def is_path(option: str) -> bool:
    """Return True if the option names a file. A name has no slash, but a pasted salt may have one."""
    return "/" in option and ":" not in option.partition("/")[0] and not option.lstrip().startswith("[")


def normalize_option(value: object, namespace: str) -> str | None:
    """Return the option as a path or as names with commas, or None if it lists no tenant.

    Raises:
        ValueError: The value is invalid. A file is not checked here, because workers do not need it.
    """
    if isinstance(value, str) and is_path(value):
        return value
    if isinstance(value, str) and "," not in value and (value.endswith(".txt") or os.path.isfile(value)):
        raise ValueError(
            f"akv option 'tenants' is ambiguous; write ./{value} for the file, or "
            f"{json.dumps([value])} for a tenant of that name"
        )
    try:
        if isinstance(value, str):
            names = _parse_text(value, namespace)
        else:
            names = _parse_list(value if isinstance(value, (list, tuple)) else [value], namespace)
    except ValueError as error:
        raise ValueError(f"akv option 'tenants' is invalid: {error}") from None
    return ",".join(sorted(names)) or None


def read_file(path: str, namespace: str) -> frozenset[str]:
    """Return the tenants that a file lists. Blocks for as long as the file system does.

    Raises:
        ValueError: The file cannot be read, or is invalid.
    """
    try:
        return _parse_text(_read_text(os.path.expanduser(path)), namespace)
    except OSError as error:
        raise ValueError(
            f"cannot read the tenants' file {path}: {error.strerror}; check its path and its owner"
        ) from None
    except ValueError as error:
        raise ValueError(f"the tenants' file {path} is invalid: {error}") from None


def _read_text(path: str) -> str:
    if not stat.S_ISREG(os.stat(path).st_mode):  # A pipe would block, or be empty at the next read.
        raise ValueError("it is not a regular file; name a file with one tenant per line")
    with open(path, "rb") as file:
        data = file.read(_MAX_FILE_BYTES + 1)
    if len(data) > _MAX_FILE_BYTES:
        raise ValueError(f"it has more than {_MAX_FILE_BYTES >> 20} MiB; list only the tenants' names")
    # Names are ASCII, so the encoding of a comment does not matter.
    return data.decode(json.detect_encoding(data), errors="replace")


def _parse_text(text: str, namespace: str) -> frozenset[str]:
    """Parse a JSON list, or names that are separated by lines or commas. `#` starts a comment."""
    if text.lstrip().startswith("["):
        try:
            return _parse_list(json.loads(text), namespace)
        except (json.JSONDecodeError, RecursionError) as error:
            raise ValueError(
                f'it is not a JSON list ({error}); write ["acme", "globex"] or acme,globex'
            ) from None
    lines = text.splitlines()
    entries = (
        (f"line {line_number}" if len(lines) > 1 else f"entry {number}", word.strip())
        for line_number, line in enumerate(lines, 1)
        for number, word in enumerate(line.partition("#")[0].split(","), 1)
        if word.strip()
    )
    return _check_names(entries, namespace)


def _parse_list(values: Iterable[object], namespace: str) -> frozenset[str]:
    # YAML and vLLM's dotted flags turn a name such as 1001 into a number.
    names = (str(value) if type(value) in (str, int) else "" for value in values)
    return _check_names(((f"entry {number}", name) for number, name in enumerate(names, 1)), namespace)


def _check_names(entries: Iterable[tuple[str, str]], namespace: str) -> frozenset[str]:
    names = set()
    for place, name in entries:
        if ":" in name:
            raise ValueError(f"{place} has a colon; list only the part of the salt before its first colon")
        try:
            check_tenant_name(name, namespace)
        except ValueError as error:
            raise ValueError(f"{place}: {error}") from None
        names.add(name)
    if len(names) > MAX_TENANTS:
        raise ValueError(
            f"it lists {len(names):,} tenants, but a namespace can have at most {MAX_TENANTS:,}; "
            "list only the largest, or divide them among engines with different namespaces"
        )
    return frozenset(names)


class TenantList:
    """An engine's current tenants. Thread-safe, and only the constructor blocks.

    A background thread follows a file. The thread reads the content each time, because timestamps miss some
    changes, and opens the path each time, because Kubernetes replaces a ConfigMap's files through a symlink.

    Args:
        option: The result of `normalize_option`.
        namespace: The tenants' namespace.
        logger: A logger whose lines reach the engine's log.

    Raises:
        ValueError: The file cannot be read, or is invalid. Without the list, the engine would store its
            tenants' blocks where their clears do not reach them.
    """

    def __init__(self, option: str | None, namespace: str, logger: logging.Logger) -> None:
        self._namespace = namespace
        self._logger = logger
        self._closed = threading.Event()
        if option is None or not is_path(option):
            self._names = _parse_text(option or "", namespace)
        else:
            first_read: Future[None] = Future()
            threading.Thread(
                target=self._run, args=(option, first_read), name="akv-tenants", daemon=True
            ).start()
            if not wait([first_read], _FIRST_READ_SECONDS).done:
                self.close()
                raise ValueError(f"reading the tenants' file {option} hangs; check its file system")
            first_read.result()
        if option is not None:
            logger.info("akv: tenants listed: %d", len(self._names))

    def find(self, cache_salt: object) -> str | None:
        """Return the tenant whose name and a colon start the salt that a client sent, or None."""
        if not self._names or not isinstance(cache_salt, str):
            return None
        name, colon, _secret = cache_salt.partition(":")
        return name if colon and name in self._names else None

    def close(self) -> None:
        """Stop following the file."""
        self._closed.set()

    def _run(self, path: str, first_read: Future[None]) -> None:
        try:
            self._names = read_file(path, self._namespace)
        except ValueError as error:
            first_read.set_exception(error)
        else:
            first_read.set_result(None)
            self._follow(path)

    def _follow(self, path: str) -> None:
        applied: frozenset[str] | str = self._names  # The names, or the reason why there are none.
        previous = applied
        while not self._closed.wait(_POLL_SECONDS):
            try:
                current: frozenset[str] | str = read_file(path, self._namespace)
            except ValueError as error:
                current = str(error)
            # Two reads must agree, because a file that is being rewritten is briefly empty or incomplete.
            if current == previous and current != applied:
                applied = current
                self._apply(current)
            previous = current

    def _apply(self, result: frozenset[str] | str) -> None:
        if isinstance(result, str):
            self._logger.warning("akv: keeping the last list of tenants: %s", result)
        else:
            self._names = result
            self._logger.info("akv: tenants listed: %d", len(result))
