"""Validation and ordering of the slot plans that arrive through ApplyPlan."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from akv.v1 import plan_pb2
from controlplane.model.nvme import MAX_CARD_LIMIT, is_nqn, is_serial, is_service_id, is_uuid
from dataplane import _native

LAYOUT_VERSION: Final = 1
MAX_PATHS: Final = 16
# Without these bounds, one plan with a huge sequence number would make every later plan stale.
MAX_SEQUENCE: Final = 2**63
MAX_SEQUENCE_STEP: Final = 2**32
_is_cluster = re.compile(r"[!-~]{1,64}").fullmatch
_is_fingerprint = re.compile(r"[0-9a-f]{16}").fullmatch


class InvalidPlanError(ValueError):
    """A field is invalid. The message names the field and its value."""


class StalePlanError(ValueError):
    """A valid plan that must not replace the current one."""


@dataclass(frozen=True, slots=True)
class Change:
    """Difference between two plans, as sorted lists of card serials."""

    added: list[str]
    removed: list[str]
    now_routable: list[str]
    now_unroutable: list[str]


def check_plan(plan: plan_pb2.Plan) -> None:
    """Validate a plan's identifiers, sequence number and slots.

    Raises:
        InvalidPlanError: A field is invalid.
    """
    _expect("cluster_uuid", plan.cluster_uuid, _is_cluster, "1 to 64 printable characters")
    if plan.sequence < 1:
        raise InvalidPlanError("sequence: must be at least 1")
    if plan.sequence > MAX_SEQUENCE:
        raise InvalidPlanError(
            f"sequence: {plan.sequence} is more than {MAX_SEQUENCE}; continue from the sequence in GetPlan"
        )
    if plan.layout_version != LAYOUT_VERSION:
        raise InvalidPlanError(
            f"layout_version: {plan.layout_version} is unsupported; expected {LAYOUT_VERSION}"
        )
    if plan.num_dbs < 1:
        raise InvalidPlanError("num_dbs: must be at least 1")
    _expect("fingerprint", plan.fingerprint, _is_fingerprint, "16 hexadecimal digits")
    last = -1
    for index, assignment in enumerate(plan.slots):
        _check_slot(f"slots[{index}]", assignment, last)
        last = assignment.slot
    serials = [assignment.card.serial for assignment in plan.slots]
    for serial in serials:
        if serials.count(serial) > 1:
            raise InvalidPlanError(f"slots: serial {serial!r} is in two slots")


def check_order(plan: plan_pb2.Plan, served: plan_pb2.Plan | None, *, allow_cluster_change: bool) -> bool:
    """Check that `plan` may replace `served`, the plan that is currently in use.

    Returns:
        True if `plan` is new, and False if it is identical to `served`.

    Raises:
        StalePlanError: The plan is older, reuses a sequence number, or belongs to another cluster.
        InvalidPlanError: The sequence number jumps too far.
    """
    before = served.sequence if served is not None else 0
    if plan.sequence - before > MAX_SEQUENCE_STEP:
        raise InvalidPlanError(
            f"sequence: {plan.sequence} is more than {MAX_SEQUENCE_STEP} past {before}; continue from "
            "the sequence in GetPlan"
        )
    if served is None:
        return True
    if plan.cluster_uuid != served.cluster_uuid:
        if allow_cluster_change:
            return True
        raise StalePlanError(
            f"cluster_uuid: {plan.cluster_uuid} is not {served.cluster_uuid}, whose plan is served; set "
            "allow_cluster_change to move to another cluster"
        )
    if plan.sequence < served.sequence:
        raise StalePlanError(f"sequence: {plan.sequence} is older than {served.sequence}, which is served")
    if plan.sequence > served.sequence:
        return True
    if plan != served:
        raise StalePlanError(f"sequence: {plan.sequence} was already used for a different plan")
    return False


def change_between(served: plan_pb2.Plan | None, plan: plan_pb2.Plan) -> Change:
    """Compare the cards of `plan` with those of `served`, the previous plan (None before the first plan)."""
    before = _routable_by_serial(served)
    after = _routable_by_serial(plan)
    return Change(
        added=sorted(after.keys() - before.keys()),
        removed=sorted(before.keys() - after.keys()),
        now_routable=sorted(s for s, on in after.items() if on and not before.get(s, False)),
        now_unroutable=sorted(s for s, on in after.items() if not on and before.get(s, True)),
    )


def native_slots(plan: plan_pb2.Plan) -> list[_native.SlotAssignment]:
    """Convert the plan's slots for `Dataplane.apply_plan`."""
    slots = []
    for assignment in plan.slots:
        card = assignment.card
        paths = [
            _native.CardPath(path.transport, path.traddr, path.trsvcid, path.insecure_skip_verify)
            for path in card.paths
        ]
        spec = _native.CardSpec(serial=card.serial, nqn=card.nqn, uuid=card.uuid, paths=paths)
        slots.append(
            _native.SlotAssignment(
                slot=assignment.slot, routable=assignment.routable, card=spec, draining=assignment.draining
            )
        )
    return slots


def _routable_by_serial(plan: plan_pb2.Plan | None) -> dict[str, bool]:
    return {} if plan is None else {entry.card.serial: entry.routable for entry in plan.slots}


def _expect(field: str, value: str, is_valid: Callable[[str], object], expected: str) -> None:
    if not is_valid(value):
        raise InvalidPlanError(f"{field}: {value[:80]!r} is not {expected}")


def _check_slot(field: str, assignment: plan_pb2.SlotAssignment, last: int) -> None:
    if not 0 <= assignment.slot < MAX_CARD_LIMIT:
        raise InvalidPlanError(f"{field}.slot: {assignment.slot} is not one of 0 to {MAX_CARD_LIMIT - 1}")
    if assignment.slot <= last:
        raise InvalidPlanError(f"{field}.slot: {assignment.slot} comes after {last}; slots must ascend")
    card = assignment.card
    _expect(f"{field}.card.serial", card.serial, is_serial, "1 to 20 printable characters")
    _expect(f"{field}.card.nqn", card.nqn, is_nqn, "an NVMe qualified name of at most 223 characters")
    if card.uuid:
        _expect(f"{field}.card.uuid", card.uuid, is_uuid, "a UUID")
    if len(card.paths) > MAX_PATHS:
        raise InvalidPlanError(f"{field}.card.paths: {len(card.paths)} paths; at most {MAX_PATHS}")
    for index, path in enumerate(card.paths):
        _check_path(f"{field}.card.paths[{index}]", path)


def _check_path(field: str, path: plan_pb2.CardPath) -> None:
    if path.transport not in ("tcp", "rdma"):
        raise InvalidPlanError(f'{field}.transport: {path.transport[:80]!r} is not "tcp" or "rdma"')
    try:
        ipaddress.ip_address(path.traddr)
    except ValueError:
        raise InvalidPlanError(f"{field}.traddr: {path.traddr[:80]!r} is not an IP address") from None
    _expect(f"{field}.trsvcid", path.trsvcid, is_service_id, "a port number")
