"""Compatibility between releases, and the alarms about its absence."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from controlplane.model.alarms import Alarm

INCOMPATIBLE_VERSION = "incompatible-version"


@dataclass(frozen=True, slots=True)
class Version:
    """A program's release, and its `CLUSTER_PROTOCOL`."""

    release: Annotated[str, Field(max_length=64)]
    protocol: int

    def __str__(self) -> str:
        return f"akv {self.release} (cluster protocol {self.protocol})"


@dataclass(frozen=True, slots=True)
class IncompatibleClient:
    """A client that a gateway has refused, with the wire protocol of each."""

    namespace: Annotated[str, Field(max_length=128)]
    client_protocol: int
    gateway_protocol: int


@dataclass(frozen=True, slots=True)
class GatewayVersions:
    """The versions in a gateway's report. None is unknown."""

    control: Version | None
    dataplane: Version | None
    clients: Annotated[tuple[IncompatibleClient, ...], Field(max_length=8)]

    def alarms(self, hostname: str, cluster: Version) -> Iterator[Alarm]:
        for program, version in (("akv-control", self.control), ("akv-dataplane", self.dataplane)):
            if version is not None and version.protocol != cluster.protocol:
                yield _mismatch(hostname, program, version, cluster)
        release = (self.dataplane or cluster).release
        for client in self.clients:
            text = (
                f"a client of namespace {client.namespace!r} is refused: it speaks wire protocol "
                f"{client.client_protocol}, but this gateway speaks {client.gateway_protocol}"
            )
            remedy = (
                f"install akv-client {release} in that engine, or run the gateway of the client's release"
            )
            yield Alarm("warning", INCOMPATIBLE_VERSION, hostname, text, remedy)


def host_version_alarms(hosts: Mapping[str, Version]) -> Iterator[Alarm]:
    """Name the hosts whose protocol differs from that of most hosts, or in a tie from the newest.

    Args:
        hosts: The version of each host, by name.
    """
    if not hosts:
        return
    counts = Counter(version.protocol for version in hosts.values())
    cluster = max(hosts.values(), key=lambda version: (counts[version.protocol], version.protocol))
    for host, version in hosts.items():
        if version.protocol != cluster.protocol:
            yield _mismatch(host, "awide-cluster", version, cluster)


def _mismatch(subject: str, program: str, version: Version, cluster: Version) -> Alarm:
    text = f"its {program} is {version}, but the cluster runs {cluster}"
    remedy = f"install akv {cluster.release} there and restart it"
    if version.protocol > cluster.protocol:
        remedy += f", or finish upgrading the cluster to {version.release}"
    return Alarm("warning", INCOMPATIBLE_VERSION, subject, text, remedy)
