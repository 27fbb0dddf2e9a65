"""Namespace generations: the records in etcd, and the rules that prevent reuse of an earlier generation.

A namespace's generation is an input to all of its card keys, so replacing the generation clears the
namespace. A prune deletes all namespace records and replaces the default generation. See
docs/internals/architecture.md#clears.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Annotated

from pydantic import Field, FiniteFloat

from controlplane.model.namespace_names import split_name
from controlplane.model.namespaces import Generation, NamespaceName

# Namespace records are limited, because every gateway reads all records after each change in the cluster.
# The quota applies to namespaces and to tenants separately.
MAX_RECORDS_PER_CERTIFICATE = 2048
# The administrators' quota of tenants' records. Their clears of namespaces are not limited.
MAX_ADMIN_TENANT_RECORDS = 8192
# The namespaces that a prune keeps must all fit into one etcd value, `DefaultGenerations.kept`.
MAX_KEPT_NAMESPACES = 2048
# The kept tenants share that value, and may fill it up to this size. etcd allows 1.5 MiB per request.
_MAX_KEPT_BYTES = 1 << 20
# etcd allows 128 operations or comparisons in a transaction.
MAX_NAMES_PER_WRITE = 100


@dataclass(frozen=True, slots=True)
class NamespaceRecord:
    """A namespace or a tenant that was cleared, stored at `/cluster/namespaces/<name>`.

    Attributes:
        cleared: Unix time of the latest clear, for display only.
        owner: The gateway certificate whose quota the record uses. Empty after an administrator's clear.
    """

    name: NamespaceName
    generation: Generation
    cleared: FiniteFloat = 0.0
    owner: str = ""


@dataclass(frozen=True, slots=True)
class DefaultGenerations:
    """The generations of namespaces without a record, stored at `/cluster/generations`.

    Attributes:
        etcd_cluster_id: The etcd cluster that wrote this record, or 0. A restore or recovery changes the ID.
        kept: The generations of the namespaces and tenants that were in use during the latest prune.
    """

    etcd_cluster_id: Annotated[int, Field(ge=0)] = 0
    default: Generation = ""
    kept: dict[NamespaceName, Generation] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class GenerationTable:
    """The cluster-wide generation of every namespace. Mirrors `GenerationTable` in plan.proto."""

    default: str = ""
    namespaces: Mapping[str, str] = field(default_factory=dict)
    revision: int = 0

    def of(self, name: str) -> str:
        """Return the generation of a namespace."""
        return self.namespaces.get(name, self.default)


def next_generation(previous: str, nonce: str) -> str:
    """Derive the generation after a clear.

    Args:
        previous: The namespace's generation, which is empty before its first clear.
        nonce: Identifies the clear, so that the gateway and the cluster derive the same result. The result is
            a hash, so a caller cannot choose a nonce that restores an earlier generation.

    Returns:
        32 hex digits.
    """
    message = len(previous).to_bytes(4, "little") + previous.encode() + nonce.encode()
    return blake2b(message, digest_size=16).hexdigest()


def provisional_table(
    restored: GenerationTable, known: GenerationTable | None, etcd_cluster_id: int
) -> GenerationTable:
    """Return the generations that a gateway uses from a restore of etcd until the leader's next prune.

    A namespace keeps its restored generation only if `known` has the same generation. Otherwise the namespace
    gets a substitute generation, which hides blocks that may have been cleared.

    Args:
        restored: The table in etcd after a restore or recovery, which may be missing recent clears.
        known: The table that this gateway used before the restore, or None if the gateway started later.
        etcd_cluster_id: Hashed into the substitutes, so that each restore produces different substitutes.
    """

    def choose(generation: str, before: str | None) -> str:
        if before is None:
            return _unknown(generation, etcd_cluster_id)
        disputed = next_generation(generation, f"disputed {etcd_cluster_id}")
        return generation if generation == before else disputed

    names = {*restored.namespaces, *(known.namespaces if known else ())}
    return GenerationTable(
        choose(restored.default, known.default if known else None),
        {name: choose(restored.of(name), known.of(name) if known else None) for name in names},
        restored.revision,
    )


def generations_to_keep(
    table: GenerationTable,
    reported: Mapping[str, Mapping[str, int]],
    known: GenerationTable,
    etcd_cluster_id: int,
) -> dict[str, str]:
    """Choose the namespaces that keep their generation in a prune, and return their generations by name.

    A namespace qualifies if a gateway is using the namespace's generation from `table`, and neither `known`
    nor any gateway has a different generation. One difference is allowed: the substitute that
    `provisional_table` gives to a gateway that started after a restore of etcd. If more than
    `MAX_KEPT_NAMESPACES` qualify, the namespaces with the most gateways are preferred.

    Args:
        table: The cluster's generations.
        reported: The number of gateways with clients, by namespace and generation.
        known: The table that this host read last before a restore, or else `table`.
        etcd_cluster_id: As in `provisional_table`.
    """
    confirmed = _confirmed_names(table, reported, known, etcd_cluster_id)
    return {name: table.of(name) for name in confirmed[:MAX_KEPT_NAMESPACES]}


def with_kept_tenants(
    kept: Mapping[str, str],
    table: GenerationTable,
    reported: Mapping[str, Mapping[str, int]],
    known: GenerationTable,
    etcd_cluster_id: int,
) -> dict[str, str]:
    """Return the namespaces in `kept`, followed by the tenants that also keep their generation.

    `reported` has the tenants' own generations by full name. Every other tenant gets the new default
    generation, so the prune may delete its record although its namespace is kept.
    """
    extended = dict(kept)
    room = _MAX_KEPT_BYTES - len(json.dumps(extended))
    for name in _confirmed_names(table, reported, known, etcd_cluster_id):
        if split_name(name)[0] in kept:
            room -= len(json.dumps({name: table.of(name)}))
            if room < 0:
                break
            extended[name] = table.of(name)
    return extended


def _confirmed_names(
    table: GenerationTable,
    reported: Mapping[str, Mapping[str, int]],
    known: GenerationTable,
    etcd_cluster_id: int,
) -> list[str]:
    confirmed = []
    for name, gateways in reported.items():
        generation = table.of(name)
        others = {*gateways, known.of(name)} - {generation}
        if generation in gateways and others <= {_unknown(generation, etcd_cluster_id)}:
            confirmed.append((-gateways[generation], name))
    return [name for _, name in sorted(confirmed)]


def _unknown(generation: str, etcd_cluster_id: int) -> str:
    return next_generation(generation, f"unknown {etcd_cluster_id}")
