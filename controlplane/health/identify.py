"""Reads a card's identity over NVMe-oF by running `akv-nvme identify`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, NonNegativeInt, ValidationError

from controlplane.base.bounded_command import CommandError, run_bounded
from controlplane.base.config.errors import first_problem
from controlplane.base.programs import resolve_command
from controlplane.base.resolver import ResolveError, resolve
from controlplane.base.text import printable
from controlplane.health.block_age import AgeReport
from controlplane.model.nvme import CardPath

MAX_OUTPUT_BYTES = 512 << 10
# A card lists up to 65,536 namespaces and tenants, whose names have up to 128 bytes.
MAX_LISTING_BYTES = 32 << 20
# Allowance for process startup, on top of akv-nvme's own timeouts for Identify and for the SMART log.
START_SECONDS = 5.0
_MAX_UINT64 = 2**64 - 1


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
class StoredNamespace:
    """A namespace or tenant that has blocks on a software card. A namespace's bytes exclude its tenants'.

    Attributes:
        id: The `namespace_id` of its name.
        name: The full name as far as gateways have sent it since the card started.
        live_bytes: The space of the blocks that clients can reach.
        retired_bytes: The space of the blocks that a clear or a change of the secret has made unreachable.
    """

    id: int
    name: str
    live_bytes: NonNegativeInt
    retired_bytes: NonNegativeInt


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
    full: bool = field(default=False, compare=False)
    eviction: Eviction | None = field(default=None, compare=False)
    writes: DriveWrites | None = field(default=None, compare=False)
    age: AgeReport | None = field(default=None, compare=False)
    cache_namespaces: tuple[StoredNamespace, ...] | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class CardIdentifier:
    """Runner for `akv-nvme`. `timeout` is in seconds per call.

    If `dhchap_secret_file` is set, the card must authenticate itself and use TLS as with a gateway. With
    `lists_cache_namespaces`, the identity of a software card includes `cache_namespaces`.
    """

    command: Sequence[str] = ("akv-nvme",)
    timeout: float = 3.0
    dhchap_secret_file: Path | None = None
    dhchap_ctrl_secret_file: Path | None = None
    allow_plain_tcp: bool = False
    lists_cache_namespaces: bool = False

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
        if self.lists_cache_namespaces:
            arguments.append("--cache-namespaces")
        try:
            command = [resolve_command(self.command[0]), *self.command[1:], *arguments]
            limit = MAX_LISTING_BYTES if self.lists_cache_namespaces else MAX_OUTPUT_BYTES
            result = await run_bounded(command, 2 * self.timeout + START_SECONDS, limit)
        except CommandError as error:
            raise IdentifyError(str(error)) from error
        if result.code != 0:
            last_line = result.errors.decode("utf-8", "replace").strip().splitlines()[-1:]
            message = (
                last_line[0].removeprefix("akv-nvme: ")[:400] if last_line else f"exit code {result.code}"
            )
            raise IdentifyError(printable(message))
        return parse_identity(result.output)


def _require_printable(text: str) -> str:
    if not text.isprintable():
        raise ValueError("has unprintable characters")
    return text


_Name = Annotated[str, AfterValidator(_require_printable)]


class _EvictionReport(BaseModel):
    """The report is empty until the card's first eviction."""

    idle_ms: int | None = None
    ms_since_eviction: int = 0
    lower_bound: bool = False

    def eviction(self) -> Eviction:
        if self.idle_ms is None:
            return Eviction()
        return Eviction(self.idle_ms / 1000, self.ms_since_eviction / 1000, self.lower_bound)


class _WearReport(BaseModel):
    """A card in memory reports only its uptime."""

    uptime_ms: int = 0
    written_bytes: int = 0
    stored_bytes: int = 0
    rated_dwpd: float | None = None
    drive_bytes: int | None = None

    def writes(self) -> DriveWrites:
        counters = self.model_dump(exclude={"uptime_ms"})
        in_memory = self.rated_dwpd is None
        return DriveWrites(**counters, uptime_seconds=self.uptime_ms / 1000, in_memory=in_memory)


class _Namespace(BaseModel):
    nsid: int
    uuid: _Name | None
    nguid: _Name | None
    capacity_bytes: NonNegativeInt = 0
    used_bytes: NonNegativeInt = 0
    full: bool = False
    eviction: _EvictionReport | None = None
    wear: _WearReport | None = None
    age: AgeReport | None = None


class _Subsystem(BaseModel):
    serial: Annotated[str, AfterValidator(str.strip), AfterValidator(_require_printable)]
    nqn: _Name
    multi_controller: bool
    namespaces: list[_Namespace]
    smart_written_bytes: int | None = None
    cache_namespaces: tuple[StoredNamespace, ...] | None = None


def parse_identity(output: bytes) -> SubsystemIdentity:
    """Parse the JSON output of `akv-nvme identify`.

    Raises:
        IdentifyError: The output is malformed or has control characters, which are unsafe to print.
    """
    try:
        subsystem = _Subsystem.model_validate_json(output)
    except ValidationError as error:
        raise IdentifyError(f"akv-nvme printed an invalid identity: {first_problem(error)}") from None
    namespaces = subsystem.namespaces
    smart = DriveWrites(subsystem.smart_written_bytes) if subsystem.smart_written_bytes else None
    return SubsystemIdentity(
        subsystem.serial,
        subsystem.nqn,
        subsystem.multi_controller,
        tuple(sorted(each.uuid or each.nguid or f"nsid {each.nsid}" for each in namespaces)),
        capacity_bytes=min(sum(each.capacity_bytes for each in namespaces), _MAX_UINT64),
        used_bytes=min(sum(each.used_bytes for each in namespaces), _MAX_UINT64),
        full=any(each.full for each in namespaces),
        eviction=next((each.eviction.eviction() for each in namespaces if each.eviction), None),
        writes=next((each.wear.writes() for each in namespaces if each.wear), smart),
        age=next((each.age for each in namespaces if each.age), None),
        cache_namespaces=subsystem.cache_namespaces,
    )
