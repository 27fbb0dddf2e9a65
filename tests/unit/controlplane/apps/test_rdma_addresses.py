"""The chart's search for RDMA addresses."""

import subprocess
import sys


def test_without_an_rdma_address_it_warns_and_prints_nothing_to_listen_on() -> None:
    command = [sys.executable, "-m", "controlplane.apps.rdma_addresses", "lo", "absent0"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert not result.stdout
    assert "serves only TCP" in result.stderr
