"""An example `gateway.yaml` and helpers to vary it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from controlplane.gateway.config.schema import GatewayConfig, load_gateway_config

EXAMPLE_YAML = """\
# gateway.yaml: cluster mode
storage_backend: kv-nvme
cluster_hostname: storage-1,storage-2,witness-1
cluster_etcd_timeout_ms: 500
cluster_sick_polls: 3
cluster_absent_polls: 3
shared_storage: true
start_clean: 0
num_dbs: 128
io_timeout_ms: 5000
io_timeout_strikes: 3
port: 5557
bind_address: 127.0.0.1
shared_memory_size: 10737418240
thread_pool_size: 4
core_list: "100-104"
status_file: /run/akv/status.prom
"""
DEVICE = {"serial": "L0P0", "nqn": "nqn.2024-01.test:a", "traddr": "127.0.0.9", "trsvcid": 4420}


def load(directory: Path, text: str) -> GatewayConfig:
    path = directory / "gateway.yaml"
    path.write_text(text)
    return load_gateway_config(path)


def changed(**changes: Any) -> str:
    """Return the example with overrides. None removes a key."""
    values = {**yaml.safe_load(EXAMPLE_YAML), **changes}
    return yaml.safe_dump({key: value for key, value in values.items() if value is not None})
