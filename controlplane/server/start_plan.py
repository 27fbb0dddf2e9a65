"""Decides with which cards a server starts, so that it discards no block without a confirmation."""

from __future__ import annotations

import asyncio
import os
import pwd
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path

from controlplane.base.files import file_version
from controlplane.base.logging import get_logger
from controlplane.base.trusted_paths import resolve_trusted
from controlplane.server.account import as_owner
from controlplane.server.components import CardAddress, ServerOptions
from controlplane.server.confirmation import Change, UnconfirmedChangeError, token_of, unconfirmed_change
from controlplane.server.drives.inventory import take_inventory
from controlplane.server.drives.listing import choose_cards, remove_empty_default_file
from controlplane.server.drives.losses import (
    Cause,
    Conditions,
    Inventory,
    Loss,
    dropped_drives,
    find_losses,
    stored_cards,
)
from controlplane.server.drives.plan import CARD_FILE, CardSpec
from controlplane.server.drives.previous_layout import previous_cards
from controlplane.server.drives.saved import DRIVES_FILE, DriveList, load_drives, save_drives
from controlplane.server.drives.unused import UnusedDrives
from controlplane.server.earlier_directory import EarlierDirectory
from controlplane.server.later_files import later_state_files, reset_clears, reset_state_files, write_version
from controlplane.server.modes import ClusterMember, Standalone
from controlplane.server.peers.joining import StartingClears
from dataplane.saved_generations import GenerationsFile

log = get_logger("drives")


@dataclass(frozen=True, slots=True)
class DriveRequest:
    """The options that choose the drives. See `choose_cards` for the first five.

    Attributes:
        tokens: The values of `--discard-blocks`.
        is_unattended: Nobody would see a refusal, so the server serves its previous layout instead.
        max_age: The maximum age in seconds, 0 for none, or None for that of the last run.
    """

    named: Sequence[Path] = ()
    capacity: int | None = None
    width: int | None = None
    serial_seed: str | None = None
    trust_volume: bool = False
    tokens: Collection[str] = ()
    is_unattended: bool = False
    max_age: int | None = None


@dataclass(frozen=True, slots=True)
class StartPlan:
    """The cards to start, and the options to start with, which differ from the user's after a refusal."""

    cards: Sequence[CardSpec]
    options: ServerOptions


@dataclass(frozen=True, slots=True)
class _Review:
    """The losses of a planned list. `refused` are those of `change`, which is None if all are confirmed."""

    planned: DriveList
    found: Inventory
    losses: Sequence[Loss]
    refused: Sequence[Loss] = ()
    change: Change | None = None

    @property
    def discarded(self) -> tuple[int, ...]:
        numbers = {loss.card.label.format_number for loss in self.losses if loss not in self.refused}
        return tuple(sorted(numbers - {0}))


class _RefusedError(UnconfirmedChangeError):
    def __init__(self, change: Change, review: _Review) -> None:
        super().__init__(change)
        self.review = review


@dataclass(slots=True)
class StartPlanner:
    """Applies a `DriveRequest` to a server's directory.

    Each method may raise UnconfirmedChangeError, and the errors of `choose_cards`.

    Attributes:
        user: The account that the server will run as, or None for the current user.
    """

    request: DriveRequest
    options: ServerOptions
    user: pwd.struct_passwd | None
    _discards_all: bool = field(default=False, init=False)

    def check(self) -> None:
        """Only check whether `plan` would refuse the start. The server may be running."""
        may_refuse = self.options.mode.runs_cards and not self.request.is_unattended
        if may_refuse and self._later_change(dry_run=True) is None:
            self._choose(self._conditions, dry_run=True)

    def prepare(self) -> StartPlan:
        """Label and save the drives for a later start. The server may be running."""
        if change := self._later_change():
            raise UnconfirmedChangeError(change)
        # The later start may have other options, which decide about RDMA and the clears.
        cards, _ = self._choose(self._conditions if self._discards_all else lambda _: Conditions())
        return StartPlan(cards, self.options)

    def plan(self) -> StartPlan:
        """Save the drives, and return the plan. The caller must have prepared and locked the directories."""
        if change := self._later_change():
            _log_refusal(change)
            max_age = load_drives(self.options.paths.state).max_age
            options = replace(self._alone(), unconfirmed=change, has_later_files=True, max_age=max_age)
            return StartPlan([], options)
        earlier = EarlierDirectory.beside(self.options.paths)
        if earlier and self.options.mode.runs_cards and not self.request.named:
            earlier.restore_drives()
        try:
            plan = self._plan_as_requested()
        except _RefusedError as refusal:
            if not self.request.is_unattended:
                raise
            plan = self._plan_as_before(refusal.review)
        write_version(self.options.paths)
        if earlier:
            earlier.finish([drive for card in plan.cards for drive in card.drives])
        if plan.options.unconfirmed:
            _log_refusal(plan.options.unconfirmed)
        if plan.options.max_age or self.request.max_age:
            unused = UnusedDrives.find(self.options.paths.state, plan.cards, self.user)
            plan = replace(plan, options=replace(plan.options, unexpired_drives=_labelled_drives(unused)))
        return plan

    def _plan_as_requested(self) -> StartPlan:
        state = self.options.paths.state
        if not self.options.mode.runs_cards:
            if self.request.capacity or self.request.width:
                log.warning("--capacity and --drives-per-card have no effect on the cards of other servers")
            saved = load_drives(state)
            review = self._review(saved, replace(saved, cards=[]), self._conditions)
            _raise_if_refused(review)
            max_age = review.planned.max_age
            if review.discarded or max_age != saved.max_age:
                discarded = review.discarded or saved.discarded
                save_drives(state, replace(saved, discarded=discarded, max_age=max_age))
            return StartPlan([], replace(self.options, max_age=max_age))
        cards, review = self._choose(self._conditions)
        remove_empty_default_file(state, cards)
        return _without_cards(_cards_of(review.refused, cards), cards, review, self.options)

    def _plan_as_before(self, refused: _Review) -> StartPlan:
        """Plan the previous layout. A card that cannot have its previous layout is not started."""
        state = self.options.paths.state
        saved = load_drives(state)
        cards = previous_cards(saved, refused.planned, refused.found)
        previous = replace(saved, cards=cards)
        self._inherit_clears(previous)
        if self._conditions(previous).given_up:
            self.options = self._alone()
        ids = {drive.id for drive in previous.drives}
        stored = [card for card in stored_cards(saved, refused.found) if card.drive_ids & ids]
        if not all(card.label.fits_rdma for card in stored):
            over_tcp = (CardAddress("tcp", address.host) for address in self.options.card_addresses)
            self.options = replace(self.options, card_addresses=list(dict.fromkeys(over_tcp)))
        review = self._review(saved, previous, self._conditions, may_confirm=False)
        at_stake = review.refused
        if not saved.max_age and any(loss.cause is Cause.UNKNOWN_AGE for loss in review.refused):
            # The cards go on without a limit. The gateway has the requested one, and so does not use them.
            at_stake = [loss for loss in review.refused if loss.cause is not Cause.UNKNOWN_AGE]
            review = replace(review, planned=replace(review.planned, max_age=0))
        updated = replace(saved, lost_clears=_lost_clears(saved, review), max_age=review.planned.max_age)
        if updated != saved:
            save_drives(state, updated)
        # A removed drive may be unmounted, and a started card would then drop that drive as failed.
        named = {drive.id for drive in refused.planned.drives}
        removed = {drive_id for card in stored for drive_id in card.awaited} - named
        held = _cards_of(at_stake, cards) + [card for card in cards if card.drive_ids & removed]
        return _without_cards(held, cards, replace(review, change=refused.change), self.options)

    def _choose(
        self, conditions: Callable[[DriveList], Conditions], *, dry_run: bool = False
    ) -> tuple[list[CardSpec], _Review]:
        reviews: list[_Review] = []

        def approve(saved: DriveList, planned: DriveList) -> DriveList:
            review = self._review(saved, planned, conditions)
            _raise_if_refused(review)
            reviews.append(review)
            if not dry_run:
                self._inherit_clears(planned)
            return replace(
                review.planned,
                dropped=dropped_drives(saved, planned, review.found),
                discarded=_still_discarded(saved, review),
                lost_clears=_lost_clears(saved, review),
            )

        request = self.request
        cards = choose_cards(
            request.named,
            request.capacity,
            self.options.paths.state,
            width=request.width,
            user=self.user,
            serial_seed=request.serial_seed,
            trust_volume=request.trust_volume,
            unavailable=list(self.options.unavailable_drives),
            approve=approve,
            dry_run=dry_run,
        )
        return cards, reviews[-1]

    def _review(
        self,
        saved: DriveList,
        planned: DriveList,
        conditions: Callable[[DriveList], Conditions],
        *,
        may_confirm: bool = True,
    ) -> _Review:
        terms = conditions(planned)
        unused = [resolve_trusted(self.options.paths.state) / CARD_FILE]
        if terms.given_up:  # Giving up a clear also costs the blocks on the drives of earlier starts.
            unused += saved.earlier
        found = asyncio.run(take_inventory([*saved.drives, *planned.drives], unused))
        planned = replace(planned, max_age=self._max_age(saved, planned, found))
        losses = find_losses(saved, planned, found, terms)
        open_losses = [
            loss
            for loss in losses
            if loss.cause is not Cause.REPAIR and loss.card.label.format_number not in saved.discarded
        ]
        peers = self.options.mode.peers
        request = [os.path.realpath(drive.path) for drive in planned.drives]
        request.append(f"{self.request.capacity} {planned.drives_per_card}")
        if terms.given_up and peers:
            request += [peers.group.secret_id, *peers.names]
        change, refused = unconfirmed_change([] if self._discards_all else open_losses, request)
        if change is None or (may_confirm and change.token in self.request.tokens):
            return _Review(planned, found, losses)
        change = replace(change, has_other_token=any(self.request.tokens))
        return _Review(planned, found, losses, refused, change)

    def _max_age(self, saved: DriveList, planned: DriveList, found: Inventory) -> int:
        if self.request.max_age is not None:
            return self.request.max_age
        if saved.cards or saved.max_age:
            return saved.max_age
        # The labels keep the limit if the list is lost, as with a new --dir.
        labels = (found[drive.path] for drive in planned.drives if drive.path in found)
        return min((label.max_age for label in labels if label.max_age), default=0)

    def _conditions(self, planned: DriveList) -> Conditions:
        mode = self.options.mode
        in_cluster = isinstance(mode, ClusterMember)
        earlier = EarlierDirectory.beside(self.options.paths)
        inherits = earlier is not None and earlier.shares_drives(planned.drives)
        with self._as_owner():
            file = GenerationsFile(self.options.paths.work)
            saved = earlier.merged_clears(file.read()[0]) if earlier and inherits else None
            clears = StartingClears(self.options.paths.work, mode.peers, in_cluster=in_cluster, saved=saved)
            watermark = None if in_cluster else file.read_watermark()
        return Conditions(
            rdma=any(address.transport == "rdma" for address in self.options.card_addresses),
            epoch=clears.epoch,
            watermark=watermark,
            given_up=clears.given_up.obstacle if clears.given_up else None,
            has_damaged_clears=clears.are_damaged,
        )

    def _inherit_clears(self, planned: DriveList) -> None:
        earlier = EarlierDirectory.beside(self.options.paths)
        if earlier is not None and earlier.shares_drives(planned.drives):
            earlier.save_clears()

    def _later_change(self, *, dry_run: bool = False) -> Change | None:
        """Reset a later release's files if a token confirms that. Otherwise, return the refused change."""
        paths = self.options.paths
        clears = GenerationsFile(paths.work)
        versions = {file: file_version(file) for file in later_state_files(paths)}
        with self._as_owner():
            if clears.is_later():
                versions[clears.path] = file_version(clears.path)
        if not versions:
            return None
        request = self.request
        token = token_of([*versions.items(), *request.named, f"{request.capacity} {request.width}"])
        if token not in request.tokens:
            files = ", ".join(map(str, versions))
            return Change(
                f"all blocks on its drives (a later release wrote {files})", token, any(request.tokens)
            )
        self._discards_all = True
        if not dry_run:
            if list(versions) != [paths.state / DRIVES_FILE]:
                with self._as_owner():
                    reset_clears(paths)
            reset_state_files(paths)
        return None

    def _alone(self) -> ServerOptions:
        if self.options.mode.peers is None:
            return self.options
        return replace(self.options, mode=Standalone(self.options.paths))

    def _as_owner(self) -> AbstractContextManager[None]:
        return as_owner(self.options.paths.work, self.user, self.options.group)


def _raise_if_refused(review: _Review) -> None:
    """Refuse the start, unless only the cards of other releases are at stake. Those are not started."""
    if review.change and any(loss.cause is not Cause.OTHER_FORMAT for loss in review.refused):
        raise _RefusedError(review.change, review)


def _still_discarded(saved: DriveList, review: _Review) -> tuple[int, ...]:
    """Return the formats that this start discards, and the earlier ones that may be on an awaited drive."""
    if all(drive.path in review.found for drive in saved.drives):
        return review.discarded
    unseen = set(saved.discarded) - {contents.format_number for contents in review.found.values()}
    return tuple(sorted({*review.discarded, *unseen}))


def _lost_clears(saved: DriveList, review: _Review) -> tuple[int, ...]:
    found = (loss.card.label.format_number for loss in review.losses if loss.cause is Cause.LOST_CLEARS)
    return tuple(sorted({*saved.lost_clears, *found}))


def _cards_of(losses: Sequence[Loss], cards: Sequence[CardSpec]) -> list[CardSpec]:
    return [card for card in cards if any(card.drive_ids & loss.card.drive_ids for loss in losses)]


def _without_cards(
    held: Sequence[CardSpec], cards: Sequence[CardSpec], review: _Review, options: ServerOptions
) -> StartPlan:
    options = replace(
        options,
        max_age=review.planned.max_age,
        discarded_formats=review.discarded,
        unconfirmed=review.change,
        held_serials=[card.serial for card in held],
    )
    return StartPlan([card for card in cards if card not in held], options)


def _labelled_drives(unused: UnusedDrives) -> list[Path]:
    """Return the unused drives that may hold blocks, without those that another server has taken over."""
    found = asyncio.run(take_inventory([], unused.ids))
    labelled = (
        path
        for path, contents in found.items()
        if contents.serial is not None and contents.id not in unused.used_ids and not contents.in_use
    )
    absent = (path for path, drive_id in unused.ids.items() if drive_id is not None and path not in found)
    return sorted((*labelled, *absent))


def _log_refusal(change: Change) -> None:
    log.warning(
        "Starting without a change that would discard blocks", kept=change.loss, confirm=change.option
    )
