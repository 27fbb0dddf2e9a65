"""Skews the wall clock of child processes through LD_PRELOAD, leaving the machine's clock alone.

Go programs such as etcd and Prometheus bypass libc and are unaffected.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.support.preload import preload_library

_SOURCE = Path(__file__).with_name("skewed_clock.c")
_NANOSECONDS = 1_000_000_000


@dataclass(frozen=True)
class SkewedClock:
    """The wall clock of the processes that are started with `environment`."""

    file: Path

    @property
    def environment(self) -> Mapping[str, str]:
        """Environment variables that enable the clock. The initial offset is zero."""
        if not self.file.exists():
            self.file.parent.mkdir(parents=True, exist_ok=True)
            self.set(0)
        return {"LD_PRELOAD": str(preload_library(_SOURCE)), "AKV_TEST_CLOCK": str(self.file)}

    @property
    def is_skewed(self) -> bool:
        return any(self.file.read_bytes())

    def set(self, seconds: float) -> None:
        """Set the offset. Running processes see it immediately."""
        with self.file.open("r+b" if self.file.exists() else "wb") as file:
            file.write(round(seconds * _NANOSECONDS).to_bytes(8, "little", signed=True))
