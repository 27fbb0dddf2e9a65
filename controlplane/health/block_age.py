"""A card's report of its blocks' age, and the alarm for blocks that outlive the maximum age."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Annotated

from pydantic import BaseModel, Field

from akv.v1 import cluster_pb2 as pb
from controlplane.base.units import duration_text
from controlplane.model.alarm_names import CardAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.max_age import format_max_age

_Milliseconds = Annotated[int, Field(ge=0, lt=2**64)]


class AgeReport(BaseModel):
    """The object `age` of `akv-nvme identify` and of a card's `stats` (dataplane/core/nvme/value_age.hpp)."""

    limit_ms: _Milliseconds
    oldest_ms: _Milliseconds = 0
    erase_errno: Annotated[int, Field(ge=0, lt=2**31)] = 0

    def message(self) -> pb.CardAge:
        return pb.CardAge(
            max_age_seconds=self.limit_ms // 1000,
            oldest_block_seconds=self.oldest_ms / 1000 if self.oldest_ms else None,
            erase_error=os.strerror(self.erase_errno) if self.erase_errno else "",
        )


def overdue_alarms(serial: str, age: pb.CardAge) -> Iterator[Alarm]:
    """Yield a warning if the card cannot erase, or a critical alarm once a block has outlived the limit."""
    is_overdue = age.oldest_block_seconds > age.max_age_seconds
    if not is_overdue and not age.erase_error:
        return
    cause = f"erasing fails ({age.erase_error})" if age.erase_error else "erasing is too slow"
    text = (
        f"{cause}; the oldest block is {duration_text(age.oldest_block_seconds)} old, and the maximum age is "
        f"{format_max_age(age.max_age_seconds)}"
    )
    remedy = (
        "check the card's drives, their free space and `dmesg`; the card serves no expired block, and keeps "
        "trying. If a drive stays broken, stop the card, and erase or destroy the drive"
    )
    yield Alarm("critical" if is_overdue else "warning", CardAlarm.ERASE_OVERDUE, serial, text, remedy)
