"""Starts a server, and runs it until a stop signal arrives."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any

from controlplane.base.backoff import Deadline
from controlplane.base.config.errors import ConfigError
from controlplane.base.disk_errors import error_text, require_free_space
from controlplane.base.logging import get_logger
from controlplane.base.memory_keeper import STALL_SECONDS, wait_for_keepers
from controlplane.base.tasks import cancel_and_wait, take_event, until_first
from controlplane.base.units import format_bytes
from controlplane.gateway.server_paths import Movable
from controlplane.health.savings import saving_text
from controlplane.server.api import serve_api
from controlplane.server.card import CardHost
from controlplane.server.child import HANG_SECONDS, Child
from controlplane.server.components import Server, ServerOptions
from controlplane.server.drives.access import DriveAccess
from controlplane.server.drives.plan import CardSpec
from controlplane.server.errors import ServerError
from controlplane.server.gateway import Gateway
from controlplane.server.health.monitor import monitor, publish_state
from controlplane.server.health.snapshot import Snapshot
from controlplane.server.name_record import mark_complete_names
from controlplane.server.peers.protocol import PEER_PORT
from controlplane.server.signals import SignalEvents, exit_on_stop, signal_events
from controlplane.server.spare import blocked_parts, move_blocked_parts, remove_moved_parts

log = get_logger("server")

_POLL_SECONDS = 0.25
_SPACE_TEST_SECONDS = 2.0
_PROGRESS_SECONDS = 10.0
# Maximum wait for startup. A card needs 1 to 2 s per million keys to load its index. A card that misses the
# deadline keeps loading, and starts to serve later.
_START_SECONDS = 600.0

# Called once after startup, with the server and its state.
Announce = Callable[[Server, Snapshot], None]


async def serve(
    cards: Mapping[CardSpec, DriveAccess],
    options: ServerOptions,
    announce: Announce,
    on_stop: Callable[[], None],
) -> str | None:
    """Serve until SIGINT or SIGTERM. SIGHUP reloads the gateway's settings, unless stdin is a terminal.

    `on_stop` is called as soon as the stop signal arrives.

    Returns:
        A sentence about the blocks that the stop has lost, or None if it lost none.

    Raises:
        ServerError: Startup failed. A single server needs its gateway and at least one card. Any other server
            needs a gateway or at least one card.
        ConfigError: An `AKV_CONFIG_*` variable is invalid.
        OpenerLostError: The drives can no longer be opened.
        OSError: One of the server's directories cannot be written.
    """
    paths = options.paths
    remove_moved_parts(paths)  # A killed server may have left them.
    loss = None
    with signal_events(on_stop) as signals:
        try:
            while not signals.stop.is_set():
                # The cluster service expects the cards' records in their usual place.
                if options.mode.serves_api and (error := move_blocked_parts(paths)):
                    log.warning("Starting on a full disk", error=error_text(error), spare=str(paths.spare()))
                # Fail early on a full disk. Otherwise each card would fail with a less helpful error.
                require_free_space(paths.card_records)
                options, loss = await _serve_once(cards, options, announce, signals)
        finally:
            remove_moved_parts(paths)
    return loss


async def _serve_once(
    cards: Mapping[CardSpec, DriveAccess],
    options: ServerOptions,
    announce: Announce,
    signals: SignalEvents,
) -> tuple[ServerOptions, str | None]:
    """Serve until a stop signal, or until a full disk needs a restart.

    Returns:
        The options, as last reloaded, and the dataplane's `loss`.
    """
    # The stack stops the gateway before the cards, so that the gateway can write its backlog.
    async with AsyncExitStack() as stack:
        if cards:
            serials = [*options.held_serials, *(card.serial for card in cards)]
            await CardHost(options.paths.card_records).forget_other_cards(serials)
        server = Server(cards, options)
        server.start_grace = Deadline(_START_SECONDS)
        stack.push_async_callback(server.close)
        await configure_at_start(server)
        if server.discovery:
            stack.push_async_callback(server.discovery.listeners.close)
            await server.discovery.listeners.open(path.traddr for path in server.listen_addresses(PEER_PORT))
        if not options.has_later_files:
            # This may give up clears, so it follows the checks that can refuse the start.
            server.clears.save()
        # The marker stops after the gateway, which may save a clear until then.
        tasks = _start(stack, [server.clear_marker.run()] if options.mark_unused else [])
        tasks += _start(stack, (card.keep_running() for card in server.cards))
        tasks += _start(stack, [_forward_repeated_stops(server, signals.repeated_stop)])
        tasks += _start(stack, [_run_gateway(server, signals.reload), server.follow_tenant_space()])
        if server.mode.serves_api and (gateway := server.gateway):
            tasks += _start(stack, [gateway.collect_reports(), server.wear.run(server.usage)])
            await stack.enter_async_context(serve_api(server, gateway))
        if server.discovery and server.gateway:
            tasks += _start(stack, [server.discovery.run(server.gateway)])
        stack.callback(server.endpoint.stopping.set)
        await until_first(signals.stop.wait(), _announce_and_monitor(server, announce), _raise_crash(tasks))
        gateway = server.gateway
        if signals.stop.is_set() and server.mode.serves_api and gateway:
            await _print_summary(gateway)
    return replace(options, settings=server.settings), gateway.dataplane.loss if gateway else None


async def _forward_repeated_stops(server: Server, repeated_stop: asyncio.Event) -> None:
    """Pass further stop signals to the dataplane, which then discards its backlog."""
    await server.endpoint.stopping.wait()
    while await take_event(repeated_stop, None):
        if server.gateway:
            server.gateway.dataplane.send_signal(signal.SIGTERM)


async def _print_summary(gateway: Gateway) -> None:
    """Print the restored tokens, the saved prefill and the stored bytes, if an engine has had a prompt."""
    traffic = await gateway.traffic()
    total = traffic.cluster.total
    if total.prompt_tokens:
        saved = saving_text(total.saved_prefill_seconds if total.HasField("saved_prefill_seconds") else None)
        # The stop writes the backlog next, and reports any part that it loses.
        backlog_bytes = sum(report.memory_tier.backlog_bytes for report in traffic.gateways)
        stored = format_bytes(total.written_bytes + backlog_bytes)
        print(
            f"akv: restored {total.restored_tokens:,} tokens, saved {saved}, and stored {stored}", flush=True
        )


async def configure_at_start(server: Server) -> None:
    """Apply the initial settings. If the gateway is optional, a failure is only logged."""
    try:
        await server.configure(server.options.settings)
    except (ConfigError, ServerError, OSError) as error:
        if not server.mode.gateway_is_optional:
            raise
        log.warning("Starting without a gateway", error=str(error))


def _start(stack: AsyncExitStack, work: Iterable[Coroutine[Any, Any, None]]) -> list[asyncio.Task[None]]:
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    stack.push_async_callback(cancel_and_wait, *tasks)
    return tasks


async def _run_gateway(server: Server, reload: asyncio.Event) -> None:
    """Run the gateway until cancelled. A reload may restart the gateway, but never the cards."""
    while True:
        parts = server.gateway.parts if server.gateway else []
        running = [part.keep_running() for part in parts]
        await until_first(_reload_until_restart(server, reload), *running)


async def _reload_until_restart(server: Server, reload: asyncio.Event) -> None:
    needs_restart = False
    while not needs_restart:
        await take_event(reload, None)
        try:
            needs_restart = await server.reload()
        except (ConfigError, ServerError, OSError) as error:
            log.warning("Reload failed", error=str(error))
        else:
            log.info("Settings reloaded", restarts_gateway=needs_restart)


async def _announce_and_monitor(server: Server, announce: Announce) -> None:
    """Announce that startup is complete, and then monitor the server until a full disk needs a restart."""
    snapshot = await _wait_started(server)
    # A gateway learns of other hosts' cards only after the server has started.
    awaits_cards = not snapshot.is_serving and not (server.mode.is_self_contained and server.cards)
    server.start_grace = Deadline(HANG_SECONDS if awaits_cards else 0)
    await mark_complete_names(server)
    announce(server, snapshot)
    _notify_systemd("READY=1")
    await until_first(monitor(server), _wait_blocked_restart(server))


async def _wait_blocked_restart(server: Server) -> None:
    """Return if a process is down, and the disk has no space left for the files that its restart writes."""
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        children = [*server.cards, *(server.gateway.parts if server.gateway else [])]
        if server.mode.serves_api and any(child.last_failure and not child.running for child in children):
            blocked = await asyncio.to_thread(blocked_parts, server.paths)
            if blocked.keys() - {Movable.SECRET}:
                return
            await asyncio.sleep(_SPACE_TEST_SECONDS)


async def _raise_crash(tasks: Sequence[asyncio.Task[None]]) -> None:
    crashed, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    crashed.pop().result()


async def _wait_started(server: Server) -> Snapshot:
    """Wait until every process is serving, is waiting for a drive, has failed or has timed out."""
    deadline = Deadline(_START_SECONDS)
    next_progress = Deadline(_PROGRESS_SECONDS)
    while True:
        # Ask before the metrics are published, so that the first scrape after startup includes the plan.
        loop = server.gateway.control.loop if server.gateway else None
        has_plan = loop is not None and loop.pusher.in_sync
        snapshot = await publish_state(server)
        problems = _problems(server, snapshot, has_plan=has_plan)
        states = zip(server.cards, snapshot.cards, strict=True)
        without_drive = {card for card, state in states if any(drive.failed for drive in state.drives)}
        failed = {
            child: child.last_failure or reason
            for child, reason in problems.items()
            if child.last_failure or child in without_drive or deadline.expired
        }
        broken = {card for card in server.cards if card in failed and card.last_failure}
        gateway_failed = any(child not in server.cards for child in failed)
        has_gateway = server.gateway is not None and not gateway_failed
        has_cards = len(broken) < len(server.cards)
        needed = all if server.mode.is_self_contained and server.cards else any
        # A restart would not help a server whose cards all wait for a confirmation.
        awaits_confirmation = server.options.unconfirmed and not server.cards and not gateway_failed
        if not needed((has_gateway, has_cards)) and not awaits_confirmation:
            reasons = "".join(f"\n  {child.name}: {reason}" for child, reason in failed.items())
            fix = "see the log above" if gateway_failed else "correct this, or name other drives"
            raise ServerError(f"cannot start; {fix}{reasons}")
        if problems.keys() == failed.keys():
            return snapshot
        if next_progress.expired:
            next_progress = Deadline(_PROGRESS_SECONDS)
            for child in problems.keys() - failed.keys():
                log.info("Still starting", name=child.name, reason=problems[child])
        await asyncio.sleep(_POLL_SECONDS)


def _problems(server: Server, snapshot: Snapshot, *, has_plan: bool) -> dict[Child, str]:
    """Return the processes that are not serving, each with the reason."""
    cards = zip(server.cards, snapshot.cards, strict=True)
    problems: dict[Child, str] = {card: state.problem for card, state in cards if state.problem}
    if server.gateway is not None and snapshot.gateway is not None:
        for part in server.gateway.parts:
            if reason := snapshot.gateway.problems.get(part.name):
                problems[part] = reason
        if server.mode.is_self_contained and not has_plan and not problems:
            problems[server.gateway.control] = "it is starting"
        if server.discovery and not server.discovery.has_asked and not problems:
            problems[server.gateway.dataplane] = "it is waiting for the peers' clears"
    return problems


def wait_for_memory(keepers: Collection[int]) -> None:
    """Show the progress of the keepers that free the memory tier, for which systemd and containers wait."""

    def report(remaining_bytes: int) -> None:
        exit_on_stop(0)  # Everything else has stopped, so Ctrl-C may end the wait.
        print(f"Freeing the memory tier: {format_bytes(remaining_bytes)} left", flush=True)
        _notify_systemd(f"EXTEND_TIMEOUT_USEC={STALL_SECONDS * 1e6:.0f}")

    wait_for_keepers(keepers, report)


def _notify_systemd(state: str) -> None:
    """Report a state to a unit with Type=notify."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        if address.startswith("@"):
            address = "\0" + address[1:]
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
            notifier.sendto(state.encode(), socket.MSG_DONTWAIT, address)
