"""The ping exporter's targets file: the cluster service writes it, the ping exporter reads it.

`{"version": 1, "source": HOST, "targets": [{"host": HOST, "address": ADDRESS}, …]}`
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, Field, ValidationError

from controlplane.base.addresses import canonical_host
from controlplane.base.config.errors import first_problem

MAX_TARGETS = 256
MAX_BYTES = 1 << 18

_Host = Annotated[str, Field(pattern=r"^[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?$")]


class PingTargetsError(ValueError):
    """The targets file is malformed or has too many targets."""


@dataclass(frozen=True, slots=True, order=True)
class PingTarget:
    """Another host and its canonical IP address or DNS name on the data network."""

    host: _Host
    address: Annotated[str, AfterValidator(canonical_host)]


@dataclass(frozen=True, slots=True)
class PingTargets:
    """The targets that host `source` pings."""

    source: str
    targets: tuple[PingTarget, ...]


class _TargetsFile(BaseModel):
    version: Literal[1]
    source: _Host
    targets: list[PingTarget]


def ping_targets(source: str, targets: Iterable[PingTarget]) -> PingTargets:
    """Sort and deduplicate targets.

    Raises:
        PingTargetsError: There are more than `MAX_TARGETS`.
    """
    unique = tuple(sorted(set(targets)))
    if len(unique) > MAX_TARGETS:
        raise PingTargetsError(f"{len(unique)} targets; at most {MAX_TARGETS} are pinged")
    return PingTargets(source, unique)


def encode_targets(targets: PingTargets) -> bytes:
    """Serialize targets deterministically."""
    document = {"version": 1} | asdict(targets)
    return (json.dumps(document, indent=1, sort_keys=True) + "\n").encode()


def parse_targets(content: bytes) -> PingTargets:
    """Parse a targets file.

    Raises:
        PingTargetsError: Any part of the file is invalid.
    """
    try:
        file = _TargetsFile.model_validate_json(content)
    except ValidationError as error:
        raise PingTargetsError(first_problem(error)) from None
    return ping_targets(file.source, file.targets)
