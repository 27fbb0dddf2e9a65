"""Lists a host's cards through the card CLI: `akv-softcard list --json` or the hardware equivalent.

Every failure raises `CardCliError`, so that callers cannot mistake a failure for a host without cards.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, cast

from controlplane.base.addresses import AddressError, canonical_host, canonical_port
from controlplane.base.bounded_command import CommandError, run_bounded
from controlplane.base.text import printable
from controlplane.model.nvme import CardPath, DriveWarning, is_nqn, is_serial

MAX_OUTPUT_BYTES = 1 << 20
MAX_CARDS = 256
MAX_DRIVE_ERROR = 300
MAX_DRIVE_WARNINGS = 32

_DEVICE = re.compile(r"[A-Za-z0-9_.-]{1,64}")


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


def _string_field(record: dict[str, Any], key: str, limit: int = 256) -> str:
    value = record.get(key)
    if not isinstance(value, str) or len(value) > limit or not value.isprintable():
        raise CardCliError(f"a card's {key!r} is not a string of at most {limit} characters")
    return value


def _parse_path(record: Any) -> CardPath:
    if not isinstance(record, dict):
        raise CardCliError("a card's address is not an object")
    transport = _string_field(record, "transport")
    port = str(record.get("trsvcid"))
    if transport not in {"tcp", "rdma"}:
        raise CardCliError(f"a card's transport is {transport!r}, not tcp or rdma")
    try:
        service = canonical_port(port)
    except AddressError:
        raise CardCliError(f"a card's trsvcid is {port[:20]!r}, not a port number") from None
    try:
        return CardPath(
            cast(Literal["tcp", "rdma"], transport),
            canonical_host(_string_field(record, "traddr")),
            service,
        )
    except AddressError as error:
        raise CardCliError(f"a card's traddr: {error}") from None


def _parse_drive_warnings(records: Any) -> tuple[DriveWarning, ...]:
    if not isinstance(records, list) or not all(isinstance(record, dict) for record in records):
        raise CardCliError("a card's 'drive_warnings' is not a list of objects")
    by_drive = {drive_error_text(str(record.get("drive"))): record for record in records[:MAX_DRIVE_WARNINGS]}
    return tuple(
        DriveWarning(
            drive,
            drive_error_text(str(record.get("reason"))),
            slow=record.get("slow") is True,
            full=record.get("full") is True,
        )
        for drive, record in by_drive.items()
    )


def _parse_card(record: Any) -> ListedCard:
    if not isinstance(record, dict):
        raise CardCliError("a card of the list is not an object")
    device = _string_field(record, "id")
    serial = _string_field(record, "serial").strip()
    nqn = _string_field(record, "nqn", 223)
    if not _DEVICE.fullmatch(device):
        raise CardCliError(f"a card's id is {device!r}, not a device name")
    if not is_serial(serial) or "/" in serial:
        raise CardCliError(
            f"the serial of {device} is {serial!r}, not 1 to 20 printable characters without '/'"
        )
    if not is_nqn(nqn):
        raise CardCliError(
            f"the NQN of {device} is {nqn!r}; it must begin with 'nqn.' and be ASCII without spaces"
        )
    state = _string_field(record, "state")
    if state not in {"running", "stopped"}:
        raise CardCliError(f"the state of {device} is {state!r}, not running or stopped")
    addresses = record.get("addresses")
    if not isinstance(addresses, list):
        raise CardCliError(f"the addresses of {device} are not a list")
    uuid = "" if record.get("uuid") is None else _string_field(record, "uuid")
    paths = tuple(sorted({_parse_path(entry) for entry in addresses}))
    drive_error = drive_error_text(str(record["drive_error"])) if record.get("drive_error") else None
    drive_warnings = _parse_drive_warnings(record.get("drive_warnings") or [])
    failed = record.get("failed_drives")
    failed_drives = frozenset(map(str, failed) if isinstance(failed, list) else ())
    token = drive_error_text(str(record["unconfirmed_change"])) if record.get("unconfirmed_change") else None
    return ListedCard(
        device, serial, nqn, uuid, state, paths, drive_error, drive_warnings, failed_drives, token
    )


def parse_card_list(text: str) -> tuple[ListedCard, ...]:
    """Parse the CLI's `{"cards": [...]}` output into cards sorted by device.

    Raises:
        CardCliError: The output or any entry is invalid. An invalid entry is not skipped, because its card
            would then appear to have been removed.
    """
    try:
        document = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise CardCliError("its output is not JSON") from error
    records = document.get("cards") if isinstance(document, dict) else None
    if not isinstance(records, list):
        raise CardCliError("its output has no list 'cards'")
    if len(records) > MAX_CARDS:
        raise CardCliError(f"its output lists more than {MAX_CARDS} cards")
    cards = sorted((_parse_card(record) for record in records), key=lambda card: card.device)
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
        try:
            result = await run_bounded(self.command, self.timeout, MAX_OUTPUT_BYTES)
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
