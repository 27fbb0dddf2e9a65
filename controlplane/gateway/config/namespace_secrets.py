"""Loads the `namespace_secrets` file: private YAML that maps namespace names to hex secrets."""

from __future__ import annotations

from pathlib import Path

from controlplane.base.config.errors import ConfigError
from controlplane.base.config.strict_yaml import YamlError, load_mapping
from controlplane.base.files import permission_problem
from controlplane.model.namespace_names import MAX_NAME_BYTES, is_namespace_name, is_tenant

SECRET_BYTES = 32


def load_namespace_secrets(path: Path) -> dict[str, bytes]:
    """Return the 32-byte secret of each namespace.

    Raises:
        ConfigError: The file is invalid or accessible to other users. Messages never include a secret.
    """
    try:
        if exposed := permission_problem(path.stat().st_mode):
            raise ConfigError(path.name, [exposed])
        document = load_mapping(path)
    except OSError as error:
        raise ConfigError(
            str(path), [f"{error.strerror}; write the file or remove namespace_secrets"]
        ) from error
    except YamlError as error:
        raise ConfigError(path.name, [str(error)]) from error
    problems = [problem for name, value in document.items() if (problem := _problem(name, value))]
    if not document:
        problems = ["has no namespace; write NAME: SECRET lines or remove namespace_secrets"]
    if problems:
        raise ConfigError(path.name, problems)
    return {name: bytes.fromhex(value) for name, value in document.items()}


def _problem(name: str, value: object) -> str | None:
    """Describe an invalid entry without revealing its value, or return None."""
    if not is_namespace_name(name):
        return f"{name[:40]!r}: a namespace has 1 to {MAX_NAME_BYTES} bytes; shorten it"
    if is_tenant(name):
        return f"{name[:40]!r}: remove the control character; a tenant uses the secret of its namespace"
    remedy = (
        f"write {2 * SECRET_BYTES} hexadecimal digits in quotes, e.g. from `openssl rand -hex {SECRET_BYTES}`"
    )
    if not isinstance(value, str):
        return f"{name}: the secret is not text; {remedy}"
    try:
        length = len(bytes.fromhex(value))
    except ValueError:
        return f"{name}: the secret is not hexadecimal; {remedy}"
    if length != SECRET_BYTES:
        return f"{name}: the secret has {length} bytes; {remedy}"
    return None
