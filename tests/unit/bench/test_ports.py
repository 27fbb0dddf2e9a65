"""Engines that start at the same time get ports that do not collide."""

import socket
import subprocess
import sys

from bench.vllm.ports import HOST, server_port


def test_other_process_gets_no_port_that_is_reserved_but_not_yet_bound() -> None:
    reserved = {server_port() for _ in range(3)}
    code = "from bench.vllm.ports import server_port; print(server_port())"
    other = int(subprocess.check_output([sys.executable, "-c", code], timeout=60))
    assert len(reserved | {other}) == 4


def test_ports_that_sglang_derives_are_not_handed_out() -> None:
    ports = {server_port() for _ in range(40)}
    derived = {port + offset for port in ports for offset in (13, *range(233, 240))}
    assert not ports & derived


def test_reserved_port_can_be_bound() -> None:
    with socket.create_server((HOST, server_port())) as server:
        socket.create_connection(server.getsockname(), timeout=10).close()
