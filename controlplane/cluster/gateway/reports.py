"""Sends a gateway's report to the cluster on every change, and periodically so that it does not expire."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

import grpc

from akv.v1 import cache_pb2, cache_pb2_grpc
from controlplane.base.backoff import Backoff
from controlplane.base.logging import get_logger
from controlplane.base.tasks import take_event
from controlplane.cluster.gateway.members import MembersError, MemberSource
from controlplane.gateway.reporter import GatewayReporter
from controlplane.gateway.tenant_reporter import TenantReporter
from controlplane.model.namespaces import REPORT_SECONDS
from controlplane.model.versions import MAX_REFUSAL_CHARS

log = get_logger("reporter")

CALL_SECONDS = 5.0
MIN_INTERVAL_SECONDS = 0.5
# The retry delay must be well below REPORT_WARMUP_SECONDS, the time within which a new leader expects a
# report from every gateway.
MAX_RETRY_SECONDS = 3.0
_TENANTS_INTERVAL_SECONDS = 2.0


async def send_reports(
    reporter: GatewayReporter, hosts: MemberSource, on_outcome: Callable[[str | None], None]
) -> None:
    """Send reports through `hosts` until cancelled. Failures are logged and retried with a backoff.

    `on_outcome` gets the error of the first of consecutive failures, and None after each success.
    """
    backoff = Backoff(MIN_INTERVAL_SECONDS, MAX_RETRY_SECONDS)
    failing = False
    while True:
        repeat = REPORT_SECONDS if reporter.has_status else None
        await take_event(reporter.changed, backoff.next() if failing else repeat)
        try:
            await hosts.call_current(partial(_send, reporter, hosts.refusal))
        except MembersError as error:
            if not failing:
                log.warning("Gateway report failed", error=str(error))
                on_outcome(str(error))
            failing = True
        else:
            on_outcome(None)
            # After a failure, the retry delivered an old traffic sample. Report the newer traffic promptly.
            if failing:
                reporter.changed.set()
            failing = False
            backoff.reset()
        await asyncio.sleep(MIN_INTERVAL_SECONDS)


async def _send(reporter: GatewayReporter, refusal: str | None, channel: grpc.aio.Channel) -> None:
    stub: cache_pb2_grpc.CacheServiceAsyncStub = cache_pb2_grpc.CacheServiceStub(channel)
    report = reporter.next_report()
    if refusal is not None:
        report.refusals.append(refusal[:MAX_REFUSAL_CHARS])
    await stub.ReportGateway(report, timeout=CALL_SECONDS)
    reporter.acknowledge()


async def send_tenant_reports(reporter: TenantReporter, hosts: MemberSource) -> None:
    """Send the reports of tenants until cancelled. A gateway without tenants sends none."""
    failing = False
    while True:
        await take_event(reporter.changed, 0 if failing else REPORT_SECONDS - _TENANTS_INTERVAL_SECONDS)
        report = reporter.next_report()
        try:
            problem = await hosts.call_current(partial(_send_tenants, report)) if report else None
        except MembersError as error:
            problem = str(error)
        if problem is None:
            reporter.acknowledge()
        elif not failing:
            log.warning("Report of tenants failed", error=problem)
        failing = problem is not None
        await asyncio.sleep(MAX_RETRY_SECONDS if failing else _TENANTS_INTERVAL_SECONDS)


async def _send_tenants(report: cache_pb2.ReportTenantsRequest, channel: grpc.aio.Channel) -> str | None:
    """Return the error instead of raising it, because a refusal is no reason to prefer another host."""
    stub: cache_pb2_grpc.CacheServiceAsyncStub = cache_pb2_grpc.CacheServiceStub(channel)
    try:
        await stub.ReportTenants(report, timeout=CALL_SECONDS)
    except grpc.aio.AioRpcError as error:
        return f"{error.code().name.lower()}: {error.details()}"
    return None
