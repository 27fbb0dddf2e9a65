"""Runs the fleet inside the cluster service, with one LeaderTerm for each period of leadership."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence

import grpc

from akv.v1 import agent_pb2_grpc
from controlplane.base.backoff import Clock
from controlplane.base.channels import ChannelFactory, LeaderChannel
from controlplane.base.logging import get_logger
from controlplane.etcd.election import ElectionState, LeadershipLost
from controlplane.etcd.errors import StoreError
from controlplane.fleet.leader.agents.connections import DisconnectReason
from controlplane.fleet.leader.api.agent_service import AgentServicer, standby_redirect
from controlplane.fleet.leader.api.fleet_service import FleetServicer
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from controlplane.fleet.leader.store import FleetStore
from controlplane.fleet.leader.term import LeaderTerm
from controlplane.model.alarms import Alarm
from controlplane.model.events import RecordEvent

POLL_SECONDS = 0.2
AGENT_SERVICE = "akv.v1.AgentService"

_REVOKED = DisconnectReason(grpc.StatusCode.PERMISSION_DENIED, "the certificates of this node were revoked")

log = get_logger("fleet")


class Fleet:
    """Serves AgentService and FleetService on one host.

    Args:
        host: Name of this host.
        require_identity: Reject callers without a certificate. False only in insecure mode.
        channel: Opens a channel to another host, to forward calls to the leader.
        timeouts: Heartbeat and liveness timeouts.
        clock: Monotonic time in seconds.
        wall: Unix time in seconds.
        poll_seconds: Interval between checks of the election state.
    """

    def __init__(
        self,
        host: str,
        *,
        require_identity: bool,
        channel: ChannelFactory,
        timeouts: FleetTimeouts | None = None,
        clock: Clock = time.monotonic,
        wall: Clock = time.time,
        poll_seconds: float = POLL_SECONDS,
    ) -> None:
        self._poll_seconds = poll_seconds
        self._timeouts = timeouts or FleetTimeouts()
        self._clock = clock
        self._wall = wall
        self._election = ElectionState()
        self._term: LeaderTerm | None = None
        self._leader_channel = LeaderChannel(channel)
        self._agents = AgentServicer(
            host, self.term, lambda: self._election.leader_api, require_identity=require_identity
        )
        self._api = FleetServicer(
            host,
            self.term,
            lambda: self._election.leader_api,
            self._leader_channel,
            require_identity=require_identity,
        )

    def term(self) -> LeaderTerm | None:
        """Return the leader's state, or None if this host is not the leader or is still loading the state."""
        return self._term if self._election.leads else None

    def alarms(self) -> list[Alarm]:
        term = self.term()
        return [*self._agents.rejected.alarms(self._clock()), *(term.scanner.alarms() if term else ())]

    @property
    def registrations(self) -> Sequence[Callable[[grpc.aio.Server], str]]:
        """Functions that each add one service to a gRPC server and return its name."""
        return [self.register_agents, self._api.service().register]

    def register_agents(self, server: grpc.aio.Server) -> str:
        agent_pb2_grpc.add_AgentServiceServicer_to_server(self._agents, server)
        return AGENT_SERVICE

    async def run(self, election: Callable[[], ElectionState], record_event: RecordEvent) -> None:
        """Serve as the fleet's leader whenever this host leads the cluster, until cancelled.

        Args:
            election: Returns the current state of the election. It is called every `poll_seconds`.
            record_event: Adds an entry to the cluster's event log.
        """
        try:
            while True:
                self._election = election()
                if self._election.leads:
                    await self._lead(election, record_event)
                await asyncio.sleep(self._poll_seconds)
        finally:
            await self._leader_channel.close()

    async def _lead(self, election: Callable[[], ElectionState], record_event: RecordEvent) -> None:
        """Serve one term until the leadership is lost."""
        elected = self._election
        if elected.client is None or elected.leadership is None:
            return
        store = FleetStore(elected.client, elected.leadership)
        term = LeaderTerm(
            store, self._timeouts, record_event=record_event, clock=self._clock, wall=self._wall
        )
        try:
            await term.open()
        except StoreError as error:
            log.warning("cannot load fleet records; retrying", reason=str(error))
            return
        records = store.records
        log.info(
            "fleet leadership started", term=store.term, nodes=len(records.nodes), models=len(records.models)
        )
        self._term = term
        task = asyncio.create_task(term.reconciler.run(), name="fleet-reconciler")
        scanner = asyncio.create_task(term.scanner.run(), name="fleet-scans")
        try:
            while (
                self._election.leads and self._election.leadership is elected.leadership and not task.done()
            ):
                await asyncio.wait({task}, timeout=self._poll_seconds)
                self._election = election()
                term.connections.close_nodes(self._election.revoked, _REVOKED)
        finally:
            self._term = None
            await _cancel(scanner)
            await _cancel(task)
            # The new leader may not be known yet. Agents get its address when they retry.
            term.close(standby_redirect("" if self._election.leads else self._election.leader_api))
            log.info("fleet leadership ended", term=store.term)


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError, LeadershipLost):
        await task
