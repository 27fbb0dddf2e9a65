"""The text that `akv serve` prints for the user, as opposed to its log."""

from __future__ import annotations

import os
import pwd
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from akv.cli.launch.memory_tier import describe_memory_tier
from controlplane.base.programs import python_module
from controlplane.base.units import format_bytes
from controlplane.gateway.server_paths import ServerPaths, default_paths, user_paths
from controlplane.model.max_age import format_max_age
from controlplane.server.components import Server
from controlplane.server.drives.plan import CardSpec
from controlplane.server.drives.unused_file import describe_unused_file
from controlplane.server.errors import ServerError
from controlplane.server.gateway import Gateway
from controlplane.server.health.alarms import UNEXPIRED_REMEDY, UNEXPIRED_TEXT
from controlplane.server.health.checks import check_socket
from controlplane.server.health.encryption import check_encryption
from controlplane.server.health.snapshot import Snapshot
from controlplane.server.peers.protocol import PEER_PORT


def print_cards(cards: Sequence[CardSpec]) -> None:
    for card in cards:
        names = ", ".join(str(drive.path) for drive in card.drives)
        print(f"Card:    {card.serial}  {format_bytes(card.capacity)}  {names}")


def print_unused_files(paths: ServerPaths, cards: Sequence[CardSpec]) -> None:
    """Print a note about each unused cache file that an earlier `akv serve` without drives created.

    Such a run was usually without sudo, so the directory of the user who invoked sudo is checked too.
    """
    directories = {paths.state, default_paths().state}
    with suppress(KeyError, ValueError):
        home = pwd.getpwuid(int(os.environ["SUDO_UID"])).pw_dir
        directories.add(Path(home, ".cache/akv", user_paths().state.name))
    for directory in directories:
        if note := describe_unused_file(directory, cards):
            print(f"Note:    {note}")


def announce(server: Server, snapshot: Snapshot) -> None:
    """Print the state of the cards and the gateway after startup, and the commands to run next."""
    for card, state in zip(server.cards, snapshot.cards, strict=True):
        stats = state.stats or {}
        line = f"Card:    {card.serial}  {format_bytes(stats.get('capacity', card.spec.capacity))}"
        if state.problem:
            line += f"  NOT SERVING: {card.last_failure or state.problem}"
        elif reason := stats.get("started_empty"):
            line += f"  starts empty, because {reason}"
        print(line)
        for drive in state.drives:
            print(f"  Drive: {drive.name}  {drive.text}")
    if snapshot.gateway and snapshot.gateway.memory_tier:
        print(f"Memory:  {describe_memory_tier(snapshot.gateway.memory_tier)}")
    if server.options.max_age:
        print(f"Max age: {format_max_age(server.options.max_age)} (until a start with --max-age off)")
    _print_network(server, snapshot)
    _print_notes(server)
    if server.endpoint.address:
        print(f"Metrics: http://{server.endpoint.address}/metrics")
    problems = snapshot.gateway.problems if snapshot.gateway else {}
    failures = [f"{process}: {reason}" for process, reason in problems.items()]
    if server.gateway is None:
        print(
            f"Gateway: none; a gateway needs cluster_hostname in {server.options.source.file or '--config'}"
        )
    elif failures:
        print(f"Gateway: NOT SERVING: {'; '.join(failures)}")
    else:
        print(_instructions(server, server.gateway))
    print("Ready.", flush=True)


def _print_network(server: Server, snapshot: Snapshot) -> None:
    if server.mode.peers:
        last_port = max((int(card.addresses[0].trsvcid) for card in server.cards), default=None)
        ports = f"ports {PEER_PORT}-{last_port}" if last_port else f"port {PEER_PORT}"
        print(f"Peers:   {', '.join(server.mode.peers.names)} (they must reach this server's TCP {ports})")
    for finding in check_encryption(server, snapshot):
        print(f"Network: {finding.text}")


def _print_notes(server: Server) -> None:
    if server.clears.given_up:
        print(f"Note:    {server.clears.given_up.text}; {server.clears.given_up.remedy}")
    if change := server.options.unconfirmed:
        print(f"Note:    This start omits a change that would discard {change.loss}. {change.advice}")
    for path in server.options.unexpired_drives:
        print(f"Note:    {path}: {UNEXPIRED_TEXT}; {UNEXPIRED_REMEDY}")


def require_a_card(_server: Server, snapshot: Snapshot) -> None:
    """Replace `announce` in an automatic server, whose user should not start an engine without a cache.

    Raises:
        ServerError: Every card is waiting for a drive.
    """
    if snapshot.cards and all(card.problem for card in snapshot.cards):
        drives = "".join(
            f"\n  {drive.name}: {drive.text}" for card in snapshot.cards for drive in card.drives
        )
        raise ServerError(f"no card can serve; restore its drives, or name others with --drive{drives}")


def _akv_command() -> str:
    """Return the shortest command that runs this installation's `akv` in the user's shell."""
    # Unlike `sys.argv[0]`, this path is absolute, and so stays valid when the server changes its directory.
    script = Path(getattr(sys.modules["__main__"], "__file__", ""))
    program = script if script.name == "akv" else Path(sys.executable).with_name("akv")
    if not os.path.exists(program):
        return shlex.join(python_module("akv.cli"))
    on_path = shutil.which("akv")
    return "akv" if on_path and os.path.samefile(on_path, program) else shlex.quote(str(program))


def _instructions(server: Server, gateway: Gateway) -> str:
    paths = server.paths
    config = gateway.config
    akv = _akv_command()
    directory = "" if paths.is_default else f" --dir {shlex.quote(str(paths.runtime))}"
    run = f"{akv} run{directory}"
    watch = "\n  ".join(f"{akv} {name}{directory}" for name in ("status", "stats", "dashboard"))
    return f"""\
Gateway: {check_socket(Path(config.client_socket)).text}

Serve a model, in the environment of vLLM or SGLang:
  {run} vllm serve MODEL
  {run} sglang serve --model-path MODEL

Or print the `docker run` line for the engine's image:
  {run} --print-docker vllm serve MODEL

Check that it works:
  {akv} verify

Watch the cache:
  {watch}
"""
