"""Reads a card's identity over NVMe-oF by running `akv-nvme identify`."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from controlplane.base.bounded_command import CommandError, run_bounded
from controlplane.base.resolver import ResolveError, resolve
from controlplane.base.text import printable
from controlplane.model.nvme import CardPath

MAX_OUTPUT_BYTES = 64 << 10
# Allowance for process startup, on top of akv-nvme's own timeouts for Identify and for the SMART log.
START_SECONDS = 5.0


class IdentifyError(Exception):
    """The card could not be identified. The same cause always produces the same message."""


@dataclass(frozen=True, slots=True)
class Eviction:
    """A software card's eviction age. `CardEviction` in cluster.proto documents the fields."""

    idle_seconds: float | None = None
    age_seconds: float = 0.0
    lower_bound: bool = False


@dataclass(frozen=True, slots=True)
class DriveWrites:
    """A software card's write counters since startup. A hardware card has only SMART's `written_bytes`.

    Attributes:
        drive_bytes: The size of the drives that `rated_dwpd` applies to. The size is 0 if the card does not
            know its drives, and None if the card is itself the drive.
    """

    written_bytes: int = 0
    stored_bytes: int = 0
    uptime_seconds: float = 0.0
    rated_dwpd: float | None = None
    in_memory: bool = False
    drive_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class SubsystemIdentity:
    """Identify data of an NVMe subsystem. `namespaces` holds sorted UUIDs or NGUIDs."""

    serial: str
    nqn: str
    multi_controller: bool
    namespaces: tuple[str, ...]
    # Usage statistics of the KV namespaces, which are ignored when identities are compared.
    capacity_bytes: int = field(default=0, compare=False)
    used_bytes: int = field(default=0, compare=False)
    eviction: Eviction | None = field(default=None, compare=False)
    writes: DriveWrites | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class CardIdentifier:
    """Runner for `akv-nvme`. `timeout` is in seconds per call.

    If `dhchap_secret_file` is set, the card must authenticate itself and use TLS as with a gateway.
    """

    command: Sequence[str] = ("akv-nvme",)
    timeout: float = 3.0
    dhchap_secret_file: Path | None = None
    dhchap_ctrl_secret_file: Path | None = None
    allow_plain_tcp: bool = False

    async def identify(self, path: CardPath, nqn: str) -> SubsystemIdentity:
        """Identify the subsystem `nqn` at one address.

        Raises:
            IdentifyError: The card gave no valid response.
        """
        try:
            address, *_ = await resolve(path.traddr, self.timeout)
        except ResolveError as error:
            raise IdentifyError(str(error)) from error
        arguments = ["identify", "--json", "--transport", path.transport]
        arguments += ["--traddr", address, "--trsvcid", path.trsvcid]
        arguments += ["--nqn", nqn, "--timeout-ms", str(round(self.timeout * 1000))]
        if self.dhchap_secret_file is not None:
            arguments += ["--dhchap-secret-file", str(self.dhchap_secret_file)]
        if self.dhchap_ctrl_secret_file is not None:
            arguments += ["--dhchap-ctrl-secret-file", str(self.dhchap_ctrl_secret_file)]
        if path.insecure_skip_verify:
            arguments.append("--insecure-skip-verify")
        if self.allow_plain_tcp:
            arguments.append("--allow-plain-tcp")
        try:
            command = [resolve_command(self.command[0]), *self.command[1:], *arguments]
            result = await run_bounded(command, 2 * self.timeout + START_SECONDS, MAX_OUTPUT_BYTES)
        except CommandError as error:
            raise IdentifyError(str(error)) from error
        if result.code != 0:
            last_line = result.errors.decode("utf-8", "replace").strip().splitlines()[-1:]
            message = (
                last_line[0].removeprefix("akv-nvme: ")[:400] if last_line else f"exit code {result.code}"
            )
            raise IdentifyError(printable(message))
        return parse_identity(result.output)


def resolve_command(name: str) -> str:
    """Locate a program on PATH or next to the Python interpreter, falling back to the bare name."""
    sibling = Path(sys.executable).parent / name
    return shutil.which(name) or (str(sibling) if sibling.is_file() else name)


def parse_identity(output: bytes) -> SubsystemIdentity:
    """Parse the JSON output of `akv-nvme identify`.

    Raises:
        IdentifyError: The output is malformed or has control characters, which are unsafe to print.
    """
    try:
        document = json.loads(output)
        names = [
            entry["uuid"] or entry["nguid"] or f"nsid {entry['nsid']}" for entry in document["namespaces"]
        ]
        serial = _text(document, "serial").strip()
        nqn = _text(document, "nqn")
        if not all(text.isprintable() for text in (serial, nqn, *map(str, names))):
            raise IdentifyError("the card's serial or name has unprintable characters")
        return SubsystemIdentity(
            serial,
            nqn,
            document["multi_controller"] is True,
            tuple(sorted(map(str, names))),
            _total(document, "capacity_bytes"),
            _total(document, "used_bytes"),
            _eviction(document),
            _writes(document),
        )
    except (ValueError, KeyError, TypeError, RecursionError):
        raise IdentifyError("akv-nvme printed invalid JSON") from None


def _total(document: dict[str, Any], key: str) -> int:
    """Sum a size over the namespaces, saturating at the range of a uint64."""
    return min(sum(int(entry.get(key, 0)) for entry in document["namespaces"]), 2**64 - 1)


def _vendor_report(document: dict[str, Any], key: str) -> dict[str, Any] | None:
    reports = (entry.get(key) for entry in document["namespaces"])
    return next((report for report in reports if report is not None), None)


def _writes(document: dict[str, Any]) -> DriveWrites | None:
    report = _vendor_report(document, "wear")
    if report is None:
        written = document.get("smart_written_bytes")
        return DriveWrites(written) if written else None
    uptime = report.get("uptime_ms", 0) / 1000
    if "rated_dwpd" not in report:
        return DriveWrites(uptime_seconds=uptime, in_memory=True)
    counters = (report["written_bytes"], report["stored_bytes"], uptime)
    return DriveWrites(*counters, report["rated_dwpd"], drive_bytes=report["drive_bytes"])


def _eviction(document: dict[str, Any]) -> Eviction | None:
    report = _vendor_report(document, "eviction")
    if report is None:
        return None
    if not report:
        return Eviction()
    return Eviction(report["idle_ms"] / 1000, report["ms_since_eviction"] / 1000, bool(report["lower_bound"]))


def _text(document: dict[str, Any], key: str) -> str:
    value = document[key]
    if not isinstance(value, str):
        raise TypeError(key)
    return value
