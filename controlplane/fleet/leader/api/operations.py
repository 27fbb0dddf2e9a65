"""Implementation of the FleetService calls on the leader. `fleet.proto` documents each call."""

from __future__ import annotations

from dataclasses import asdict, replace

from akv.v1 import agent_pb2, plan_pb2
from akv.v1 import fleet_pb2 as pb
from controlplane.base.request_errors import InvalidRequest, NotFound, RequestError
from controlplane.fleet.catalogue import CatalogueError, ModelSpec, check_model, engine_problem
from controlplane.fleet.leader.api import cache_checks, messages
from controlplane.fleet.leader.fabric.rails import (
    ACTIVE,
    ETHERNET,
    find_port,
    grade,
    link_rate,
    node_ports,
    pair_rails,
)
from controlplane.fleet.leader.fabric.status import list_fabrics
from controlplane.fleet.leader.fabric.topology import grade_links, port_guids
from controlplane.fleet.leader.inventory.facts import NodeFacts
from controlplane.fleet.leader.store import DesiredEngine
from controlplane.fleet.leader.term import LeaderTerm

MAX_ENGINES = 64

MAX_MESSAGE_BYTES = 16 << 20


class Operations:
    """Node, model and engine operations. Methods raise RequestError or StoreError."""

    def __init__(self, term: LeaderTerm, leader: str) -> None:
        self._leader = leader
        self._term = term
        self._records = term.store.records
        self.fabric = FabricOperations(term)

    async def list_nodes(self) -> pb.ListNodesResponse:
        nodes = sorted(self._term.inventory.nodes.items())
        placements = messages.placements_by_node(self._term)
        return pb.ListNodesResponse(
            leader=self._leader,
            nodes=[messages.node_summary(self._term, node, placements) for _, node in nodes],
            waiting=self._term.reconciler.waiting or "",
        )

    async def get_node(self, node_id: str) -> pb.GetNodeResponse:
        return messages.node_details(self._term, self._term.inventory.require(node_id))

    async def get_logs(self, request: pb.GetLogsRequest) -> pb.GetLogsResponse:
        self._term.inventory.require(request.node_id)
        response = await self._term.requests.logs(
            request.node_id, request.source, request.lines, request.cursor
        )
        return pb.GetLogsResponse(lines=response.lines, sources=response.sources, cursor=response.cursor)

    async def list_shards(self, model: str) -> pb.ListShardsResponse:
        if model:
            self._require_known(model)
        unplaced = sorted(self._term.reconciler.unplaced.items())
        return pb.ListShardsResponse(
            shards=messages.shards(self._term, model),
            unplaced=[
                pb.Unplaced(replica_id=replica, model=replica.rpartition("/")[0], reason=reason)
                for replica, reason in unplaced
                if model in {"", replica.rpartition("/")[0]}
            ],
            waiting=self._term.reconciler.waiting or "",
        )

    async def get_models(self, name: str) -> pb.GetModelsResponse:
        specs = [self._model(name)] if name else [spec for _, spec in sorted(self._records.models.items())]
        return pb.GetModelsResponse(models=map(messages.model_message, specs))

    async def apply_model(self, message: pb.Model) -> pb.ApplyModelResponse:
        try:
            spec = check_model(messages.read_model(message))
        except CatalogueError as error:
            raise InvalidRequest(f"invalid model: {error}") from None
        cache_checks.check_profiles(spec)
        async with self._term.catalogue_lock:
            response = await self._save_model(spec)
        response.warnings.extend(cache_checks.model_warnings(spec, self._records.engines))
        return response

    async def scale_model(self, name: str, replicas: int) -> pb.ScaleModelResponse:
        async with self._term.catalogue_lock:
            try:
                spec = check_model(replace(self._model(name), replicas=replicas))
            except CatalogueError as error:
                raise InvalidRequest(f"cannot scale model: {error}") from None
            return pb.ScaleModelResponse(model=(await self._save_model(spec)).model)

    async def delete_model(self, name: str) -> pb.DeleteModelResponse:
        async with self._term.catalogue_lock:
            self._model(name)
            await self._term.store.delete_model(name)
        self._term.wake.set()
        return pb.DeleteModelResponse()

    async def drain_node(self, node_id: str, *, undo: bool) -> pb.DrainNodeResponse:
        node = self._term.inventory.require(node_id)
        await self._term.store.put_nodes([replace(node.record, draining=not undo)])
        node.draining = not undo
        self._term.wake.set()
        shard_ids = [
            placement.shard_id
            for assignment in self._records.assignments.values()
            for placement in assignment.placements
            if placement.node_id == node_id
        ]
        return pb.DrainNodeResponse(shard_ids=[] if undo else sorted(shard_ids))

    async def set_engines(self, request: pb.SetEnginesRequest) -> pb.SetEnginesResponse:
        if not request.show:
            await self._term.store.put_engines(_validate_engines(request))
            self._term.provision_all()
        desired = self._records.engines
        return pb.SetEnginesResponse(
            engines=[agent_pb2.DesiredEngine(**asdict(engine)) for engine in desired],
            nodes=[
                pb.NodeProvision(
                    node_id=node_id,
                    engines=node.facts.provision,
                    not_installable=[e.engine for e in desired if e.engine not in node.facts.installable],
                )
                for node_id, node in sorted(self._term.inventory.nodes.items())
                if node.facts is not None
            ],
            warnings=cache_checks.engine_warnings(desired, self._records.models.values()),
        )

    async def remove_weights(self, request: pb.RemoveNodeWeightsRequest) -> pb.RemoveNodeWeightsResponse:
        self._term.inventory.require(request.node_id)
        response = await self._term.requests.remove_weights(request.node_id, list(request.paths))
        return pb.RemoveNodeWeightsResponse(
            removed=response.removed, kept=response.kept, freed_bytes=response.freed_bytes
        )

    async def forget_node(self, node_id: str) -> pb.ForgetNodeResponse:
        self._term.inventory.require(node_id)
        if self._term.connections.is_open(node_id):
            raise RequestError(f"node {node_id} is connected: stop its akv-agent first")
        await self._term.store.delete_node(node_id)
        if not self._term.connections.is_open(node_id):  # the node may have reconnected during the etcd write
            self._term.inventory.nodes.pop(node_id, None)
            self._term.shards.forget(node_id)
        self._term.wake.set()
        return pb.ForgetNodeResponse()

    async def check_node(self, node_id: str) -> pb.CheckNodeResponse:
        self._term.inventory.require(node_id)
        cards = [
            plan_pb2.CardTarget(
                serial=card.xdp_serial,
                nqn=card.nqn,
                paths=[plan_pb2.CardPath(**asdict(path)) for path in card.paths],
            )
            for card in await self._term.store.read_cards()
        ]
        response = await self._term.requests.doctor(node_id, cards)
        return pb.CheckNodeResponse(host=node_id, checks=response.checks)

    async def _save_model(self, spec: ModelSpec) -> pb.ApplyModelResponse:
        """Store a changed model under a new revision. The caller must hold the catalogue lock."""
        before = self._records.models.get(spec.name)
        revision = before.revision if before is not None else 0
        changed = before is None or replace(spec, revision=revision) != before
        written = replace(spec, revision=revision + int(changed))
        if changed:
            await self._term.store.put_model(written)
            self._term.wake.set()
        return pb.ApplyModelResponse(model=messages.model_message(written), changed=changed)

    def _model(self, name: str) -> ModelSpec:
        spec = self._records.models.get(name)
        if spec is None:
            raise NotFound(f"there is no model {name[:80]!r} in the catalogue: see clustercli fleet models")
        return spec

    def _require_known(self, model: str) -> None:
        """Raise NotFound unless the model exists or still has replicas that are being evicted."""
        if not any(a.model == model for a in self._records.assignments.values()):
            self._model(model)


def _validate_engines(request: pb.SetEnginesRequest) -> tuple[DesiredEngine, ...]:
    names = [entry.engine for entry in request.engines]
    if len(names) > MAX_ENGINES or len(set(names)) != len(names) or not all(names):
        raise InvalidRequest(f"invalid engine list {', '.join(names)[:200]!r}: name each once")
    for entry in request.engines:
        problem = engine_problem(entry.engine, entry.version, entry.variant)
        if problem:
            raise InvalidRequest(f"invalid engine: {problem}")
    engines = tuple(DesiredEngine(e.engine, e.version, e.variant) for e in request.engines)
    if not request.without_cache:
        cache_checks.check_releases(engines)
    return engines


class FabricOperations:
    """Fabric scans and bandwidth tests. Methods raise RequestError."""

    def __init__(self, term: LeaderTerm) -> None:
        self._inventory = term.inventory
        self._connections = term.connections
        self._requests = term.requests
        self._scanner = term.scanner
        self._clock = term.clock

    async def scan(self, request: pb.ScanFabricRequest) -> pb.ScanFabricResponse:
        facts = self._facts(request.node_id)
        hca, port = request.hca, request.port or 1
        if not hca:
            chosen = _first_port(facts)
            hca, port = chosen.hca, chosen.port
        response = await self._requests.scan_fabric(request.node_id, hca, port)
        return pb.ScanFabricResponse(
            topology=grade_links(agent_pb2.Topology(), response.topology),
            duration_seconds=response.duration_seconds,
            hca=hca,
            port=port,
        )

    async def rescan(self) -> pb.RescanFabricsResponse:
        await self._scanner.scan_all()
        return pb.RescanFabricsResponse()

    async def forget(self, name: str) -> pb.ForgetFabricResponse:
        await self._scanner.forget(name)
        return pb.ForgetFabricResponse()

    async def describe(self, name: str) -> pb.ListFabricsResponse:
        """Return the fabric `name` in full or, if `name` is empty, a summary of every fabric.

        Summaries omit ports and topologies, which together could exceed gRPC's message size limit.
        """
        fabrics = list_fabrics(self._inventory.nodes.values(), self._scanner, self._clock())
        if not name:
            for fabric in fabrics:
                fabric.ClearField("ports")
                fabric.ClearField("topology")
        elif not (fabrics := [fabric for fabric in fabrics if fabric.name == name]):
            raise NotFound(f"there is no fabric {name[:80]!r}: see clustercli fleet fabrics")
        return pb.ListFabricsResponse(fabrics=fabrics)

    async def pair(self, request: pb.PairRailsRequest) -> pb.PairRailsResponse:
        client, server = self._pair(request.client_node, request.server_node)
        scanned = self._scanner.fabrics.get(request.fabric)
        members = port_guids(scanned.topology) if scanned is not None else frozenset()

        def fabric_of(port: agent_pb2.IbPort) -> str:
            return request.fabric if port.port_guid in members else port.fabric

        rails = pair_rails(node_ports(client, fabric_of), node_ports(server, fabric_of), request.fabric)
        if not rails:
            raise RequestError(_no_shared_fabric_error(client, server, request.fabric))
        return pb.PairRailsResponse(rails=rails)

    async def test(self, request: pb.TestRailRequest) -> pb.TestRailResponse:
        client, server = self._pair(request.client_node, request.server_node)
        if request.message_bytes > MAX_MESSAGE_BYTES:
            raise InvalidRequest(f"message size {request.message_bytes} exceeds {MAX_MESSAGE_BYTES}")
        rail = request.rail
        if bool(rail.client_hca) != bool(rail.server_hca):
            raise InvalidRequest("an adapter is named on one node only: name both, or none to test over TCP")
        server_request = agent_pb2.FabricTestRequest(
            side=agent_pb2.FABRIC_TEST_SIDE_SERVER,
            hca=rail.server_hca,
            port=rail.server_port,
            seconds=request.seconds,
            message_bytes=request.message_bytes,
        )
        client_request = agent_pb2.FabricTestRequest(
            side=agent_pb2.FABRIC_TEST_SIDE_CLIENT,
            hca=rail.client_hca,
            port=rail.client_port,
            peer=server.register.address or server.register.hostname,
            seconds=request.seconds,
            message_bytes=request.message_bytes,
        )
        response = await self._requests.test_fabric(
            (server.node_id, server_request), (client.node_id, client_request)
        )
        rate = link_rate(
            find_port(client.ports, rail.client_hca, rail.client_port),
            find_port(server.ports, rail.server_hca, rail.server_port),
        )
        return _test_response(response, rate)

    def _pair(self, client: str, server: str) -> tuple[NodeFacts, NodeFacts]:
        """Return the inventory of both nodes, after checking that their agents are connected."""
        if client == server:
            raise InvalidRequest(f"{client[:80]!r} is both client and server: name two different nodes")
        sides = self._facts(client), self._facts(server)
        for side in sides:
            self._connections.get(side.node_id)
        return sides

    def _facts(self, node_id: str) -> NodeFacts:
        node = self._inventory.require(node_id)
        if node.facts is None:
            raise RequestError(f"node {node_id} has not registered yet: see clustercli fleet nodes")
        return node.facts


def _test_response(response: agent_pb2.FabricTestResponse, rate: int) -> pb.TestRailResponse:
    share, rail_grade = grade(response.average_gbps, rate)
    return pb.TestRailResponse(
        average_gbps=response.average_gbps,
        peak_gbps=response.peak_gbps,
        rate_gbps=rate,
        share=share,
        grade=rail_grade,
        gid_index=response.gid_index,
        output=response.output,
    )


def _first_port(facts: NodeFacts) -> agent_pb2.IbPort:
    for port in node_ports(facts).ports:
        if port.state == ACTIVE and port.link_layer != ETHERNET:
            return port
    raise RequestError(f"node {facts.node_id} has no active InfiniBand port: see clustercli fleet fabrics")


def _no_shared_fabric_error(client: NodeFacts, server: NodeFacts, fabric: str) -> str:
    attachments = [f"{f.node_id} is on {', '.join(f.fabric_names) or 'none'}" for f in (client, server)]
    problem = f"are not both on fabric {fabric[:80]!r}" if fabric else "share no fabric with active adapters"
    return (
        f"{client.node_id} and {server.node_id} {problem} ({'; '.join(attachments)}): "
        "test the network of their addresses instead (--tcp)"
    )
