"""Reads files in the format of systemd's `EnvironmentFile=`.

The dotenv source of pydantic-settings is unsuitable: it expands `${NAME}` and skips malformed lines, so its
values could differ from the values that systemd reads from the same file.
"""

from __future__ import annotations

import io
import re
import shlex
from pathlib import Path

from controlplane.base.config.errors import ConfigError
from controlplane.base.files import NotReadableError, read_bounded

MAX_BYTES = 1 << 16
_ASSIGNMENT = re.compile(r"(?:export\s+)?([A-Za-z_]\w*)\s*=\s*(.*)", re.ASCII)
_COMMENTED_VALUE = re.compile(r"""("[^"]*"\s*|'[^']*'\s*|[^"']*\s|)#.*""")


def read_env_file(path: Path) -> dict[str, str]:
    """Parse `KEY=VALUE` lines, with comments, `export` and quotes. A missing file counts as empty.

    Raises:
        ConfigError: The file is unreadable, a line is malformed, or a key is set twice.
    """
    values: dict[str, str] = {}
    # As in systemd, only LF and CR end a line, and a comment may have any encoding.
    for number, line in enumerate(map(str.strip, io.StringIO(_read_text(path), newline=None)), start=1):
        if not line or line[0] in "#;":
            continue
        location = f"{path}:{number}"
        if "\N{REPLACEMENT CHARACTER}" in line or "\0" in line:
            raise ConfigError(location, ["is not UTF-8 text; save the file as UTF-8"])
        assignment = _ASSIGNMENT.fullmatch(line)
        if assignment is None:
            raise ConfigError(location, ["is not a KEY=VALUE line; correct or remove it"])
        key, value = assignment.groups()
        if key in values:
            raise ConfigError(location, [f"{key} is set twice; keep one of the lines"])
        if _COMMENTED_VALUE.fullmatch(value):
            problem = (
                f"{key} has a comment, which systemd reads as part of the value; move it to its own line"
            )
            raise ConfigError(location, [problem])
        try:
            (values[key],) = shlex.split(value) if value.startswith(("'", '"')) else [value]
        except ValueError:
            raise ConfigError(location, [f"{key} has misplaced quotes; quote the whole value"]) from None
    return values


def _read_text(path: Path) -> str:
    try:
        return read_bounded(path, MAX_BYTES).decode("utf-8-sig", errors="replace")
    except FileNotFoundError:
        return ""
    except NotReadableError as error:
        raise ConfigError(str(path), [str(error)]) from error
    except OSError as error:
        raise ConfigError(
            str(path), [f"cannot be read: {error.strerror}; make it a readable file"]
        ) from error
