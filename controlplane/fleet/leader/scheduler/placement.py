"""Chooses nodes and GPUs for a replica. Pure and deterministic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from controlplane.fleet.catalogue import PROCESS_ENGINE, Assignment, ModelSpec, Placement, Profile


@dataclass(frozen=True, slots=True)
class GpuView:
    """The scheduler's view of one GPU. A `usable` GPU is healthy and not occupied by a foreign process."""

    uuid: str
    model: str = ""
    memory_bytes: int = 0
    usable: bool = True


@dataclass(frozen=True, slots=True)
class NodeView:
    """The scheduler's view of one node. `ready` means connected and sending heartbeats."""

    node_id: str
    ready: bool = True
    lost: bool = False
    draining: bool = False
    gpus: tuple[GpuView, ...] = ()
    memory_bytes: int = 0
    engines: Mapping[str, str] = field(default_factory=dict)
    fabrics: frozenset[str] = frozenset()
    unclaimed_gpus: frozenset[str] = frozenset()
    unclaimed_shards: frozenset[str] = frozenset()
    has_gateway: bool = False


class CapacityTracker:
    """Tracks the GPUs, memory and ports that remain free after the given assignments."""

    def __init__(self, nodes: Iterable[NodeView], assignments: Iterable[Assignment]) -> None:
        self._nodes = {node.node_id: node for node in nodes}
        self._used_gpus: dict[str, set[str]] = {
            name: set(node.unclaimed_gpus) for name, node in self._nodes.items()
        }
        self._free_memory = {name: node.memory_bytes for name, node in self._nodes.items()}
        self._replica_counts: Counter[tuple[str, str]] = Counter()
        self._ports: set[tuple[str, int]] = set()
        for assignment in assignments:
            self.reserve(assignment)

    def reserve(self, assignment: Assignment) -> None:
        for placement in assignment.placements:
            if placement.node_id in self._nodes:
                self._used_gpus[placement.node_id].update(placement.gpu_uuids)
                self._free_memory[placement.node_id] -= assignment.profile.memory_bytes
                if assignment.profile.port:
                    self._ports.add((placement.node_id, assignment.profile.port))
            self._replica_counts[placement.node_id, assignment.model] += 1

    def find_assignment(
        self, model: ModelSpec, replica_id: str, excluded: Collection[str] = ()
    ) -> Assignment | str:
        """Find nodes for a replica using the first profile that fits, without reserving any capacity.

        Args:
            model: Supplies the profiles, in order of preference.
            replica_id: `MODEL/NUMBER`.
            excluded: IDs of nodes that must not be used.

        Returns:
            The assignment, or a message that explains why no profile fits.
        """
        reasons = []
        for profile in model.profiles:
            chosen = self._choose(model.name, profile, excluded)
            if isinstance(chosen, str):
                reasons.append(f"profile {profile.name}: {chosen}")
                continue
            placements = tuple(
                Placement(shard_id(replica_id, rank), node.node_id, rank, self._free_gpus(node, profile))
                for rank, node in enumerate(chosen)
            )
            return Assignment(replica_id, model.name, profile, placements)
        return "; ".join(reasons)

    def _choose(self, model: str, profile: Profile, excluded: Collection[str]) -> Sequence[NodeView] | str:
        rejections: Counter[str] = Counter()
        candidates = []
        for node in self._nodes.values():
            reason = (
                "excluded after repeated failures"
                if node.node_id in excluded
                else self._rejection_reason(node, profile)
            )
            if reason:
                rejections[reason] += 1
            else:
                candidates.append(node)
        candidates.sort(key=lambda node: self._sort_key(node, model))
        for group in _groups(candidates, profile):
            if len(group) >= profile.nodes:
                return group[: profile.nodes]
        return _explain(profile, len(candidates), rejections)

    def _sort_key(self, node: NodeView, model: str) -> tuple[int, int, int, str]:
        """Prefer fewer replicas of this model, then fewer free GPUs (bin packing), then more free memory."""
        free = len(node.gpus) - len(self._used_gpus[node.node_id])
        return self._replica_counts[node.node_id, model], free, -self._free_memory[node.node_id], node.node_id

    def _rejection_reason(self, node: NodeView, profile: Profile) -> str | None:
        free = self._free_memory[node.node_id]
        reasons = {
            "draining": node.draining,
            "not ready": not node.ready,
            f"without engine {profile.engine} {profile.engine_version}".rstrip(): not _has_engine(
                node, profile
            ),
            "without gateway_socket in agent.yaml": profile.gateway and not node.has_gateway,
            f"not on fabric {profile.fabric}": bool(profile.fabric) and profile.fabric not in node.fabrics,
            f"with port {profile.port} taken": (node.node_id, profile.port) in self._ports,
            "with too little free memory": 0 < profile.memory_bytes > free,
            "with too few free GPUs that fit": len(self._free_gpus(node, profile)) < profile.gpus,
        }
        return next((reason for reason, applies in reasons.items() if applies), None)

    def _free_gpus(self, node: NodeView, profile: Profile) -> tuple[str, ...]:
        """Return up to `profile.gpus` free GPUs that match the profile."""
        used = self._used_gpus[node.node_id]
        candidates = (
            gpu.uuid
            for gpu in node.gpus
            if gpu.usable
            and gpu.uuid not in used
            and profile.gpu_model in gpu.model
            and gpu.memory_bytes >= profile.gpu_memory_bytes
        )
        return tuple(uuid for _, uuid in zip(range(profile.gpus), candidates, strict=False))


def _has_engine(node: NodeView, profile: Profile) -> bool:
    if profile.engine == PROCESS_ENGINE:
        return True
    version = node.engines.get(profile.engine)
    return version is not None and profile.engine_version in {"", version}


def shard_id(replica_id: str, rank: int) -> str:
    """Format a shard ID as `MODEL-REPLICA-RANK`."""
    return f"{replica_id.replace('/', '-')}-{rank}"


def _groups(candidates: Sequence[NodeView], profile: Profile) -> Iterable[Sequence[NodeView]]:
    """Group candidate nodes by fabric, because all nodes of a replica must be on the same fabric."""
    if profile.nodes == 1 or profile.fabric:
        return [candidates]
    fabrics = sorted({fabric for node in candidates for fabric in node.fabrics})
    return [[node for node in candidates if fabric in node.fabrics] for fabric in fabrics]


def _explain(profile: Profile, candidates: int, rejections: Counter[str]) -> str:
    parts = [f"{count} {reason}" for reason, count in sorted(rejections.items())]
    if candidates:
        constraint = "" if profile.nodes == 1 or profile.fabric else " on one fabric"
        parts.insert(0, f"{candidates} that fit where {profile.nodes}{constraint} are needed")
    return "nodes: " + (", ".join(parts) or "none registered")
