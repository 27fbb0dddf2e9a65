"""Decides which hosts and gateways a cluster refuses for an incompatible release, and builds the alarms."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, Field

from controlplane.base.text import printable
from controlplane.model.alarm_names import CardAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.compatibility import refusal_between, release_number

MAX_REFUSALS = 16
MAX_REFUSAL_CHARS = 512
_REMEDY = "follow docs/reference/compatibility.md"


_Name = Annotated[str, Field(max_length=64), AfterValidator(printable)]
_Refusal = Annotated[str, Field(max_length=MAX_REFUSAL_CHARS), AfterValidator(printable)]


@dataclass(frozen=True, slots=True)
class Version:
    """A program's release and commit, which are empty if unknown."""

    release: _Name
    commit: _Name = ""


@dataclass(frozen=True, slots=True)
class GatewayVersions:
    """The versions of a gateway's processes, and messages about incompatible releases (`refusals`)."""

    control: Version
    dataplane: Version
    refusals: Annotated[tuple[_Refusal, ...], Field(max_length=MAX_REFUSALS)]

    def alarms(self, hostname: str) -> Iterator[Alarm]:
        for refusal in self.refusals:
            yield refusal_alarm(hostname, refusal)


class HostRelease(NamedTuple):
    """A host whose etcd member is running."""

    host: str
    release: str
    voter: bool


class ClusterReleases:
    """Classifies each host as accepted or refused, according to its release.

    The cluster accepts the pair of adjacent releases with the most etcd voters. A tie goes to the pair with
    the most hosts, and then to the older pair. At least one host is therefore always accepted.

    Attributes:
        refused: The reason and the fix, by host.
    """

    def __init__(self, hosts: Iterable[HostRelease]) -> None:
        numbers = {host: n for host in sorted(hosts) if (n := release_number(host.release)) is not None}

        def hosts_from(oldest: int) -> list[HostRelease]:
            return [host for host, number in numbers.items() if number in (oldest, oldest + 1)]

        def support(group: list[HostRelease]) -> tuple[int, int]:
            return sum(host.voter for host in group), len(group)

        self._accepted = max(map(hosts_from, sorted(set(numbers.values()))), key=support, default=[])
        self.refused = {
            host.host: refusal
            for host in numbers
            if host not in self._accepted and (refusal := self.refusal_of(f"host {host.host}", host.release))
        }

    def refusal_of(self, program: str, release: str) -> str | None:
        """Return an error message if `release` is incompatible with any accepted host, and otherwise None."""
        for host in self._accepted:
            if refusal := refusal_between((program, release), (f"host {host.host}", host.release)):
                return refusal
        return None


def refusal_alarm(subject: str, refusal: str) -> Alarm:
    return Alarm("warning", CardAlarm.INCOMPATIBLE_VERSION, subject, refusal, _REMEDY)
