"""Lists a host's cards through the card CLI: `akv-softcard list --json` or the hardware equivalent.

Every failure raises `CardCliError`, so that callers cannot mistake a failure for a host without cards.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, ValidationError, field_validator

from controlplane.base.addresses import canonical_host, canonical_port
from controlplane.base.bounded_command import CommandError, run_bounded
from controlplane.base.config.errors import first_problem
from controlplane.base.programs import resolve_command
from controlplane.base.text import printable
from controlplane.model.nvme import CardPath, DriveWarning, Nqn, is_serial

MAX_OUTPUT_BYTES = 1 << 20
MAX_CARDS = 256
MAX_DRIVE_ERROR = 300
MAX_DRIVE_WARNINGS = 32


class CardCliError(Exception):
    """The card CLI failed or printed invalid output. The message is stable across retries."""


@dataclass(frozen=True, slots=True)
class ListedCard:
    """A card as the CLI lists it.

    Attributes:
        device: The card's xdpN name.
        state: "running" or "stopped".
        drive_error: The drive's path and its error, while the card reports that the drive has failed.
            A stopped card with an error is waiting for that drive.
        drive_warnings: Warnings about slow, full or unused drives, at most one per drive.
        failed_drives: The paths of the drives that `drive_error` describes.
        unconfirmed_change: The token of `--discard-blocks` for a change that the card has started without.
    """

    device: str
    serial: str
    nqn: str
    uuid: str
    state: str
    paths: tuple[CardPath, ...]
    drive_error: str | None = None
    drive_warnings: tuple[DriveWarning, ...] = ()
    failed_drives: frozenset[str] = frozenset()
    unconfirmed_change: str | None = None


def drive_error_text(text: str) -> str:
    """Shorten a drive error and replace its unprintable characters.

    A malformed text is sanitised instead of rejected, because rejecting it would hide the drive's failure.
    """
    if len(text) > MAX_DRIVE_ERROR:
        text = f"{text[: MAX_DRIVE_ERROR // 2 - 3]}...{text[-MAX_DRIVE_ERROR // 2 :]}"
    return printable(text)


_DriveText = Annotated[str, BeforeValidator(lambda value: drive_error_text(str(value)) if value else "")]
_Flag = Annotated[bool, BeforeValidator(lambda value: value is True)]


class _Address(BaseModel):
    transport: Literal["tcp", "rdma"]
    traddr: Annotated[str, Field(max_length=256), AfterValidator(canonical_host)]
    trsvcid: Annotated[str, BeforeValidator(str), AfterValidator(canonical_port)]


class _Warning(BaseModel):
    drive: _DriveText = ""
    reason: _DriveText = ""
    slow: _Flag = False
    full: _Flag = False


class _Card(BaseModel):
    id: str = Field(pattern=r"^[A-Za-z0-9_.-]{1,64}$")
    serial: str
    nqn: Nqn
    uuid: str | None = Field(None, max_length=256, pattern=r"^[ -~]*$")
    state: Literal["running", "stopped"]
    addresses: list[_Address]
    drive_error: _DriveText = ""
    drive_warnings: list[_Warning] | None = None
    failed_drives: frozenset[str] | None = None
    unconfirmed_change: _DriveText = ""

    @field_validator("serial")
    @classmethod
    def _strip_serial(cls, text: str) -> str:
        if not is_serial(text.strip()) or "/" in text:
            raise ValueError("is not 1 to 20 printable characters without '/'")
        return text.strip()

    def listed(self) -> ListedCard:
        paths = {CardPath(**dict(address)) for address in self.addresses}
        warnings = {each.drive: each for each in (self.drive_warnings or [])[:MAX_DRIVE_WARNINGS]}
        return ListedCard(
            device=self.id,
            serial=self.serial,
            nqn=self.nqn,
            uuid=self.uuid or "",
            state=self.state,
            paths=tuple(sorted(paths)),
            drive_error=self.drive_error or None,
            drive_warnings=tuple(DriveWarning(**dict(warning)) for warning in warnings.values()),
            failed_drives=self.failed_drives or frozenset(),
            unconfirmed_change=self.unconfirmed_change or None,
        )


class _CardList(BaseModel):
    cards: list[_Card] = Field(max_length=MAX_CARDS)


def parse_card_list(text: str) -> tuple[ListedCard, ...]:
    """Parse the CLI's `{"cards": [...]}` output into cards sorted by device.

    Raises:
        CardCliError: The output or any entry is invalid. An invalid entry is not skipped, because its card
            would then appear to have been removed.
    """
    try:
        listing = _CardList.model_validate_json(text)
    except ValidationError as error:
        raise CardCliError(f"its output is not a list of cards: {first_problem(error)}") from None
    cards = sorted((card.listed() for card in listing.cards), key=lambda card: card.device)
    if len({card.device for card in cards}) != len(cards):
        raise CardCliError("its output lists one device twice")
    return tuple(cards)


@dataclass(frozen=True, slots=True)
class CardCli:
    """The command that lists cards. `timeout` is the deadline of one call in seconds.

    `list_cards` sets `CardPath.insecure_skip_verify` on the paths of the devices in `insecure_skip_verify`.
    The command's output cannot set that flag.
    """

    command: Sequence[str]
    timeout: float = 5.0
    insecure_skip_verify: frozenset[str] = frozenset()

    async def list_cards(self) -> tuple[ListedCard, ...]:
        """Run the command and parse its output.

        Raises:
            CardCliError: The command failed, timed out or printed invalid output.
        """
        command = [resolve_command(self.command[0]), *self.command[1:]]
        try:
            result = await run_bounded(command, self.timeout, MAX_OUTPUT_BYTES)
        except CommandError as error:
            raise CardCliError(str(error)) from error
        if result.code != 0:
            raise CardCliError(f"{self.command[0]} exited with code {result.code}")
        try:
            cards = parse_card_list(result.output.decode("utf-8"))
        except (CardCliError, UnicodeDecodeError) as error:
            reason = "its output is not UTF-8" if isinstance(error, UnicodeDecodeError) else str(error)
            raise CardCliError(f"{self.command[0]}: {reason}") from error
        return tuple(
            _unverified(card) if card.device in self.insecure_skip_verify else card for card in cards
        )


def _unverified(card: ListedCard) -> ListedCard:
    return replace(card, paths=tuple(replace(path, insecure_skip_verify=True) for path in card.paths))
