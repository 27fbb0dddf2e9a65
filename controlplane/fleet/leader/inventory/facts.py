"""Node facts: the last Register with later heartbeats applied.

The functions here are pure. Messages stored in NodeFacts are shared between versions and must not be mutated.
"""

from __future__ import annotations

import copy
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from akv.v1 import agent_pb2 as pb
from controlplane.base.request_errors import InvalidRequest
from controlplane.fleet.catalogue import CatalogueError, check_node_name

# No throughput is computed from two counter samples that are more than this many seconds apart.
MAX_GAP_SECONDS = 120.0

# An IP address, with an optional zone, or a host name.
_ADDRESS = re.compile(r"([\w:][\w:.%-]*)?", re.ASCII)

PortId = tuple[str, int]

# Assumed for agents that do not list their installable engines.
DEFAULT_INSTALLABLE = ("llamacpp",)
MAX_PROBLEMS = 64
WARNED_STATES = frozenset({"failed", "unsupported"})


def first_register(message: pb.AgentMessage) -> pb.Register:
    """Return the validated Register from a stream's first message.

    Raises:
        InvalidRequest: The message is not a valid Register.
    """
    if message.WhichOneof("message") != "register":
        raise InvalidRequest("the first message of an agent's stream must be a Register")
    check_register(message.register)
    if message.sequence == 0:
        raise InvalidRequest("messages are numbered from 1: sequence is 0")
    return message.register


def check_register(register: pb.Register) -> None:
    """Validate a Register.

    Raises:
        InvalidRequest: A required field is missing or malformed, or a GPU or shard is listed twice.
    """
    if not register.node_id:
        raise InvalidRequest("node_id is required: the node's name, as in the agent's certificate")
    try:
        check_node_name(register.node_id)
    except CatalogueError as error:
        raise InvalidRequest(str(error)) from None
    if register.incarnation == 0:
        raise InvalidRequest("incarnation is required: a number that grows with each start of the agent")
    # Validate the address, because other nodes insert it into command lines.
    if not _ADDRESS.fullmatch(address := register.address or register.hostname):
        raise InvalidRequest(f"address {address[:80]!r} is neither an IP address nor a host name")
    _require_unique("GPU uuid", (gpu.uuid for gpu in register.gpus))
    _require_unique("GPU index", (str(gpu.index) for gpu in register.gpus))
    _require_unique("shard", (shard.shard_id for shard in register.running_shards))


def _require_unique(label: str, names: Iterable[str]) -> None:
    for name, count in Counter(names).items():
        if not name or count > 1:
            raise InvalidRequest(f"{label} {name[:80]!r} is empty or duplicated")


@dataclass(frozen=True, slots=True)
class PortRate:
    """Bytes per second in each direction."""

    transmit: float
    receive: float


def port_id(port: pb.IbPort) -> PortId:
    return port.hca, port.port


def rate(before: int, now: int, seconds: float) -> float:
    """Return a counter's increase per second, or 0 if `before` is 0, after a reset or after a long gap."""
    if before == 0 or now < before or not 0 < seconds <= MAX_GAP_SECONDS:
        return 0.0
    return (now - before) / seconds


def port_rates(
    before: Iterable[pb.IbPort], now: Iterable[pb.IbPort], seconds: float
) -> Mapping[PortId, PortRate]:
    """Compute each port's throughput from two samples taken `seconds` apart."""
    earlier = {port_id(port): port.counters for port in before}
    return {
        port_id(port): PortRate(
            _rate(earlier, port, "port_xmit_data", seconds), _rate(earlier, port, "port_rcv_data", seconds)
        )
        for port in now
    }


def _rate(earlier: Mapping[PortId, Mapping[str, int]], port: pb.IbPort, name: str, seconds: float) -> float:
    return rate(earlier.get(port_id(port), {}).get(name, 0), port.counters.get(name, 0), seconds)


@dataclass(frozen=True, slots=True)
class FactChange:
    """A change that is logged and shown in the node's event list."""

    kind: str
    subject: str
    before: str
    after: str
    warn: bool = False


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """Hardware and software of one node. `ports_read_at` is the monotonic time of the last port sample."""

    node_id: str
    register: pb.Register
    gpus: tuple[pb.Gpu, ...]
    problems: tuple[pb.Problem, ...]
    memory_total: int
    storage: tuple[pb.Storage, ...]
    weights: tuple[pb.Weights, ...]
    engines: Mapping[str, str]
    provision: tuple[pb.EngineInstall, ...]
    ports: tuple[pb.IbPort, ...]
    ports_read_at: float
    fabrics: tuple[pb.FabricAttachment, ...]
    imex: pb.Imex
    load: pb.NodeLoad | None = None
    rates: Mapping[PortId, PortRate] = field(default_factory=dict)

    @property
    def installable(self) -> tuple[str, ...]:
        """Names of the engines that the agent can install."""
        return tuple(self.register.installable_engines) or DEFAULT_INSTALLABLE

    @property
    def fabric_names(self) -> tuple[str, ...]:
        return tuple(sorted({attachment.fabric for attachment in self.fabrics}))

    @property
    def nvlink_domain(self) -> str:
        """The GPUs' NVLink domain as `CLUSTER/CLIQUE`, "mixed" if they differ, or empty if they have none."""
        domains = {_domain(gpu.fabric) for gpu in self.gpus}
        return domains.pop() if len(domains) == 1 else "mixed" if domains else ""

    @property
    def sick_gpus(self) -> frozenset[int]:
        """Indexes of the GPUs excluded from placement.

        A node-wide problem excludes the first GPU, because the affected GPU is unknown.
        """
        sick = {gpu.index for gpu in self.gpus if gpu.problems}
        for problem in self.problems:
            if problem.HasField("gpu_index"):
                sick.add(problem.gpu_index)
            elif self.gpus:
                sick.add(self.gpus[0].index)
        return frozenset(sick)


FactUpdate = tuple[NodeFacts, tuple[FactChange, ...]]


def from_register(register: pb.Register, now: float) -> NodeFacts:
    return NodeFacts(
        node_id=register.node_id,
        register=register,
        gpus=tuple(register.gpus),
        problems=tuple(register.problems)[:MAX_PROBLEMS],
        memory_total=register.memory_total_bytes,
        storage=tuple(register.storage.file_systems),
        weights=tuple(register.weights.weights),
        engines=dict(register.engines.versions),
        provision=tuple(register.provision.engines),
        ports=tuple(register.ib_ports.ports),
        ports_read_at=now,
        fabrics=tuple(register.fabrics.fabrics),
        imex=register.imex,
    )


def apply_heartbeat(facts: NodeFacts, heartbeat: pb.Heartbeat, now: float) -> FactUpdate:
    """Apply the fields that a heartbeat carries.

    Args:
        facts: The node's current facts.
        heartbeat: Absent fields are left unchanged.
        now: Monotonic time in seconds.

    Returns:
        The new facts, and the changes to report as events.
    """
    changes: list[FactChange] = []
    for name, apply in _FIELD_HANDLERS.items():
        if heartbeat.HasField(name):  # type: ignore[arg-type]
            facts, field_changes = apply(facts, heartbeat, now)
            changes.extend(field_changes)
    if heartbeat.new_problems:
        facts, field_changes = _add_problems(facts, heartbeat.new_problems)
        changes.extend(field_changes)
    return facts, tuple(changes)


def _add_problems(facts: NodeFacts, reported: Iterable[pb.Problem]) -> FactUpdate:
    known = {_problem_key(problem) for problem in facts.problems}
    added: list[pb.Problem] = []
    for problem in reported:
        if _problem_key(problem) not in known and len(facts.problems) + len(added) < MAX_PROBLEMS:
            known.add(_problem_key(problem))
            # Copy the problem, because a reference to it would keep the whole heartbeat in memory.
            added.append(copy.deepcopy(problem))
    changes = tuple(
        FactChange(
            "problem", f"gpu {p.gpu_index}" if p.HasField("gpu_index") else "node", "", p.text, warn=True
        )
        for p in added
    )
    return replace(facts, problems=(*facts.problems, *added)), changes


def _problem_key(problem: pb.Problem) -> tuple[str, int]:
    return problem.text, problem.gpu_index if problem.HasField("gpu_index") else -1


def _apply_gpu_memory(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    used = {gpu.index: gpu.used_bytes for gpu in heartbeat.gpu_memory.gpus}
    gpus = tuple(_with_memory(gpu, used) for gpu in facts.gpus)
    changed = any(after is not before for after, before in zip(gpus, facts.gpus, strict=True))
    return (replace(facts, gpus=gpus) if changed else facts), ()


def _with_memory(gpu: pb.Gpu, used: Mapping[int, int]) -> pb.Gpu:
    if used.get(gpu.index, gpu.memory_used_bytes) == gpu.memory_used_bytes:
        return gpu
    changed = pb.Gpu()
    changed.CopyFrom(gpu)
    changed.memory_used_bytes = used[gpu.index]
    return changed


def _apply_storage(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    return replace(facts, storage=tuple(heartbeat.storage.file_systems)), ()


def _apply_weights(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    return replace(facts, weights=tuple(heartbeat.weights.weights)), ()


def _apply_memory(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    total = heartbeat.memory_total_bytes
    if total in (0, facts.memory_total):  # 0 means that the agent could not read the memory size
        return facts, ()
    change = FactChange("memory", "", str(facts.memory_total), str(total))
    return replace(facts, memory_total=total), (change,)


def _apply_engines(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    versions = dict(heartbeat.engines.versions)
    if versions == facts.engines:
        return facts, ()
    change = FactChange("engines", "", _format_versions(facts.engines), _format_versions(versions))
    return replace(facts, engines=versions), (change,)


def _format_versions(engines: Mapping[str, str]) -> str:
    return ", ".join(f"{name} {version}" for name, version in sorted(engines.items()))


def _apply_provision(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    """Report changes of installation state, but not progress updates."""
    before = {install.engine: install.state for install in facts.provision}
    changes = tuple(
        FactChange(
            "provision",
            f"{install.engine} {install.version}".strip(),
            before.get(install.engine, ""),
            f"{install.state}: {install.detail}" if install.state in WARNED_STATES else install.state,
            warn=install.state in WARNED_STATES,
        )
        for install in heartbeat.provision.engines
        if before.get(install.engine) != install.state
    )
    return replace(facts, provision=tuple(heartbeat.provision.engines)), changes


def _apply_load(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    return replace(facts, load=heartbeat.load), ()


def _apply_ports(facts: NodeFacts, heartbeat: pb.Heartbeat, now: float) -> FactUpdate:
    ports = tuple(heartbeat.ib_ports.ports)
    rates = port_rates(facts.ports, ports, now - facts.ports_read_at)
    changes = _master_changes(facts.ports, ports) + link_changes(facts.ports, ports)
    return replace(facts, ports=ports, ports_read_at=now, rates=rates), changes


def link_changes(before: Sequence[pb.IbPort], now: Sequence[pb.IbPort]) -> tuple[FactChange, ...]:
    """Detect ports that went down, came back, changed their rate or disappeared."""
    current = {port_id(port): port for port in now}
    changes = []
    for old in before:
        new = current.get(port_id(old), pb.IbPort(state="MISSING"))
        if _link_text(old) != _link_text(new):
            worse = new.state != "ACTIVE" or new.rate_gbps < old.rate_gbps
            changes.append(
                FactChange("port", f"{old.hca}/{old.port}", _link_text(old), _link_text(new), worse)
            )
    return tuple(changes)


def _link_text(port: pb.IbPort) -> str:
    return f"ACTIVE at {port.rate_gbps} Gb/s" if port.state == "ACTIVE" else port.state


def _master_changes(before: Sequence[pb.IbPort], now: Sequence[pb.IbPort]) -> tuple[FactChange, ...]:
    """Detect a new master subnet manager, which means a failover or a move to another fabric."""
    masters = {port_id(port): port.sm_guid for port in before}
    changes = []
    for port in now:
        old = masters.get(port_id(port), "")
        if old and port.sm_guid and old != port.sm_guid:
            changes.append(
                FactChange("subnet-manager", f"{port.hca}/{port.port}", old, port.sm_guid, warn=True)
            )
    return tuple(changes)


def _apply_gpu_fabric(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    reported = {fabric.index: fabric for fabric in heartbeat.gpu_fabric.gpus}
    after = replace(facts, gpus=tuple(_with_fabric(gpu, reported.get(gpu.index)) for gpu in facts.gpus))
    if after.nvlink_domain == facts.nvlink_domain:
        return after, ()
    change = FactChange("nvlink-domain", "", facts.nvlink_domain, after.nvlink_domain, warn=True)
    return after, (change,)


def _with_fabric(gpu: pb.Gpu, fabric: pb.GpuFabric | None) -> pb.Gpu:
    if fabric is None:
        return gpu
    changed = pb.Gpu()
    changed.CopyFrom(gpu)
    changed.fabric.CopyFrom(fabric)
    return changed


def _domain(fabric: pb.GpuFabric) -> str:
    return f"{fabric.cluster_uuid}/{fabric.clique_id}" if fabric.cluster_uuid else ""


def _apply_fabrics(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    after = replace(facts, fabrics=tuple(heartbeat.fabrics.fabrics))
    if after.fabric_names == facts.fabric_names:
        return after, ()
    before, now = ", ".join(facts.fabric_names), ", ".join(after.fabric_names)
    return after, (FactChange("fabrics", "", before, now, warn=True),)


def _apply_imex(facts: NodeFacts, heartbeat: pb.Heartbeat, _now: float) -> FactUpdate:
    changes: tuple[FactChange, ...] = ()
    if heartbeat.imex.state != facts.imex.state:
        changes = (FactChange("imex", "", facts.imex.state, heartbeat.imex.state),)
    return replace(facts, imex=heartbeat.imex), changes


_FIELD_HANDLERS = {
    "gpu_memory": _apply_gpu_memory,
    "storage": _apply_storage,
    "weights": _apply_weights,
    "memory_total_bytes": _apply_memory,
    "engines": _apply_engines,
    "provision": _apply_provision,
    "load": _apply_load,
    "ib_ports": _apply_ports,
    "gpu_fabric": _apply_gpu_fabric,
    "imex": _apply_imex,
    "fabrics": _apply_fabrics,
}
