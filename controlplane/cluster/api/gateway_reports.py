"""Gives every host access to the gateways' reports, which only the leader holds. Nothing here calls etcd."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from akv.v1 import cache_pb2 as pb
from akv.v1 import cache_pb2_grpc
from controlplane.base.backoff import Clock
from controlplane.base.channels import RETRY_ADVICE, ChannelFactory, LeaderChannel
from controlplane.base.request_errors import InvalidRequest, RequestError, ResourceExhausted, Unavailable
from controlplane.etcd.election import ElectionState
from controlplane.etcd.endpoints import CallFailed, await_rpc
from controlplane.health.report_table import ReportTable

T = TypeVar("T")
_Report = pb.ReportGatewayRequest | pb.ReportTenantsRequest

# Timeout of a call to the leader. It leaves time for etcd calls within the deadline of the original request.
FORWARD_SECONDS = 2.0
_REFUSALS = {error.code: error for error in (InvalidRequest, ResourceExhausted)}


class GatewayReports:
    """Keeps the reports while this host leads, and calls the leader otherwise.

    Args:
        election: Returns this host's current view of the election.
        open_channel: Opens a channel to another host's API.
        clock: Monotonic time in seconds.
    """

    def __init__(
        self,
        election: Callable[[], ElectionState],
        open_channel: ChannelFactory,
        clock: Clock = time.monotonic,
    ) -> None:
        self._election = election
        self._leader = LeaderChannel(open_channel)
        self._clock = clock
        self._term = 0
        self._table: ReportTable | None = None

    async def submit(self, certificate: str, report: _Report) -> None:
        """Store a gateway's report on the leader, under the certificate name `certificate`.

        Raises:
            RequestError: The leader is unreachable, or refuses the report.
        """
        if self._election().leads:
            self.store(certificate, report)
            return
        if isinstance(report, pb.ReportTenantsRequest):
            request = pb.ForwardReportRequest(tenants=report, certificate=certificate)
        else:
            request = pb.ForwardReportRequest(report=report, certificate=certificate)
        await self._call_leader(lambda stub: stub.ForwardReport(request, timeout=FORWARD_SECONDS))

    async def summary(self, *, cards_only: bool = False, with_tenants: bool = False) -> pb.ReportSummary:
        """Return the leader's summary, or an empty summary marked incomplete if no leader is reachable."""
        request = pb.SummarizeReportsRequest(cards_only=cards_only, with_tenants=with_tenants)
        try:
            if self._election().leads:
                return self.local_summary(cards_only, with_tenants=with_tenants)
            response = await self._call_leader(
                lambda stub: stub.SummarizeReports(request, timeout=FORWARD_SECONDS)
            )
        except RequestError:
            return pb.ReportSummary(complete=False)
        return response.summary

    async def traffic(self, *, forwarded: bool, with_tenants: bool = False) -> pb.GetTrafficResponse:
        """Return the leader's traffic statistics.

        Args:
            forwarded: Another host forwarded the request, so it must not be forwarded again.
            with_tenants: Include the totals of the tenants.

        Raises:
            Unavailable: No leader is reachable, or a forwarded request arrived at a follower.
        """
        if forwarded or self._election().leads:
            return self._current_table().traffic(
                self._clock(), self._election().revoked, with_tenants=with_tenants
            )
        request = pb.GetTrafficRequest(forwarded=True, with_tenants=with_tenants)
        return await self._call_leader(lambda stub: stub.GetTraffic(request, timeout=FORWARD_SECONDS))

    def store(self, certificate: str, report: _Report) -> None:
        """Store a gateway's report on this host.

        Raises:
            Unavailable: This host is not the leader.
            RequestError: `ReportTable.add` refuses the report.
        """
        if isinstance(report, pb.ReportTenantsRequest):
            self._current_table().add_tenants(certificate, report, self._clock())
        else:
            self._current_table().add(certificate, report, self._clock())

    def local_summary(self, cards_only: bool, *, with_tenants: bool = False) -> pb.ReportSummary:
        """Sum up the reports on this host. `cards_only` omits the namespaces.

        Raises:
            Unavailable: This host is not the leader.
        """
        return self._current_table().summary(
            self._clock(), self._election().revoked, cards_only=cards_only, with_tenants=with_tenants
        )

    async def close(self) -> None:
        await self._leader.close()

    def _current_table(self) -> ReportTable:
        election = self._election()
        if election.leadership is None or not election.leads:
            raise Unavailable("this host is not the leader; try again after the election")
        # Each term starts with an empty table, because another leader may have received newer reports since
        # this host's previous term.
        if self._table is None or self._term != election.leadership.term:
            self._term, self._table = election.leadership.term, ReportTable(election.leadership.won_at)
        return self._table

    async def _call_leader(self, rpc: Callable[[cache_pb2_grpc.CacheServiceAsyncStub], Awaitable[T]]) -> T:
        api = self._election().leader_api
        async with self._leader.use(api) as channel:
            try:
                return await await_rpc(rpc(cache_pb2_grpc.CacheServiceStub(channel)))
            except CallFailed as failed:
                if failed.code in _REFUSALS:
                    raise _REFUSALS[failed.code](failed.text) from None
                # Reconnect on the next call: the connection may be half-open, or use a replaced certificate.
                if channel is self._leader.current:
                    await self._leader.close()
                problem = f"the leader at {api} is unavailable ({failed.text})"
                raise Unavailable(f"{problem}: {RETRY_ADVICE}") from None
