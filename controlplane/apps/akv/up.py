"""Run file-backed cards, a storage host and a gateway until Ctrl-C. Cached blocks survive a restart."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import time
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ValidationError

from controlplane.base.files import try_lock
from controlplane.local import LocalCluster, LocalClusterError
from controlplane.local.cluster import prepare_directory
from controlplane.local.process import find_program

_LOCK_FILE = "akv-up.lock"
_SUPERVISE_INTERVAL = 0.5


class _CardLayout(BaseModel):
    cards: int = 0
    capacity: int = 1 << 30


def run(options: argparse.Namespace) -> int:
    directory = Path(options.dir).expanduser().absolute()
    prepare_directory(directory)
    if any(directory.iterdir()) and not (directory / _LOCK_FILE).exists():
        raise LocalClusterError(f"{directory} contains other files; pass a new or empty --dir")
    lock = try_lock(directory / _LOCK_FILE)
    if lock is None:
        raise LocalClusterError(f"`akv up` is already running in {directory}; stop it or pass another --dir")
    try:
        layout = _resolve_layout(directory, options.cards, options.capacity)
        print(f"Starting {layout.cards} x {layout.capacity >> 20} MiB of cards in {directory}", flush=True)
        cluster = LocalCluster(
            directory,
            cards=layout.cards,
            capacity=layout.capacity,
            persistent=True,
            hosts=1,
            settings={"storage_backend": options.backend, "port": None},
            http=True,
        )
        with cluster, suppress(KeyboardInterrupt):
            print(_instructions(cluster), flush=True)
            _supervise(cluster)
    finally:
        os.close(lock)
    print(f"Stopped. The cached data remains in {directory}")
    return 0


def _resolve_layout(directory: Path, cards: int | None, capacity: int | None) -> _CardLayout:
    """Combine the options with those of the previous run and save them. Cards can only be added."""
    path = directory / "cards.json"
    try:
        saved = _CardLayout.model_validate_json(path.read_bytes()) if path.exists() else _CardLayout()
    except ValidationError as error:
        raise LocalClusterError(f"{path} is corrupt; delete {directory} to start over") from error
    layout = _CardLayout(cards=cards or saved.cards or 4, capacity=capacity or saved.capacity)
    if saved.cards and (layout.cards < saved.cards or layout.capacity != saved.capacity):
        raise LocalClusterError(
            f"{directory} has {saved.cards} x {saved.capacity >> 20} MiB of cards, which cannot be removed "
            "or resized; omit --cards and --capacity, or delete the directory to start over"
        )
    needed, free = (layout.cards - saved.cards) * layout.capacity, shutil.disk_usage(directory).free
    if needed > free:
        raise LocalClusterError(
            f"the cards need {needed >> 20} MiB but {directory} has {free >> 20} MiB free; "
            "lower --capacity or pass another --dir"
        )
    path.write_text(layout.model_dump_json(), encoding="utf-8")
    return layout


def _instructions(cluster: LocalCluster) -> str:
    transfer_config = {
        "kv_connector": "AkvConnector",
        "kv_connector_module_path": "akv_client.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"socket": str(cluster.gateway.socket)},
    }
    clustercli = shlex.join([find_program("clustercli"), "--host", cluster.hosts[0].endpoint])
    return f"""
Gateway: {cluster.gateway.socket}
Cards:   {", ".join(f"{card.serial} (pid {card.pid})" for card in cluster.cards)}
Metrics: http://{cluster.gateway.settings["metrics"]}/metrics
Logs:    {cluster.log_dir}

Serve a model (with akv-client installed next to vLLM):
  vllm serve MODEL --kv-transfer-config {shlex.quote(json.dumps(transfer_config))}

Inspect the cluster:
  {clustercli} get_cluster

Watch it in a browser (this prints the URL):
  {clustercli} dashboard

Ready. Press Ctrl-C to stop."""


def _supervise(cluster: LocalCluster) -> None:
    """Report cards that exit, since users kill them to try failover. Any other exit is fatal."""
    cards = set(cluster.cards)
    services = [process for process in cluster.processes if process not in cards]
    while True:
        time.sleep(_SUPERVISE_INTERVAL)
        for service in services:
            service.check()
        for card in [card for card in cards if not card.running]:
            cards.remove(card)
            print(f"Card {card.serial} exited; serving without it. See {card.log_file}", flush=True)
