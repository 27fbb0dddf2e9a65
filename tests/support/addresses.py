"""Random 127.x.y.0/24 networks, so that concurrent tests do not compete for ports."""

from __future__ import annotations

import random
import socket
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle, islice

# These ports are below Linux's ephemeral range, so the kernel never assigns one to another socket.
_PORTS = range(24000, 29000)
_candidates = cycle(random.SystemRandom().sample(_PORTS, len(_PORTS)))


@dataclass(frozen=True)
class LoopbackNet:
    """127.`second`.`third`.0/24."""

    second: int
    third: int

    @classmethod
    def pick(cls) -> LoopbackNet:
        """Pick a random network other than 127.0.0.0/16. A test's `random.seed` has no effect on it."""
        source = random.SystemRandom()
        return cls(source.randint(1, 254), source.randint(0, 254))

    def host(self, number: int) -> str:
        """The address of host 1 to 254."""
        if not 1 <= number <= 254:
            raise ValueError(f"host number {number} is not in 1..254")
        return f"127.{self.second}.{self.third}.{number}"


def free_port(host: str) -> int:
    """A TCP port that is free on `host` at the moment, and that no recent call has returned."""
    for port in islice(_candidates, len(_PORTS)):
        with socket.socket() as probe, suppress(OSError):
            probe.bind((host, port))
            return port
    raise OSError(f"cannot bind any port from {_PORTS[0]} to {_PORTS[-1]} on {host}")
