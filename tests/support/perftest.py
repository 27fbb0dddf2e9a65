#!/usr/bin/env python3
"""A fake `ib_write_bw`. It connects to its peer over TCP and prints a fixed bandwidth for each adapter."""

from __future__ import annotations

import argparse
import socket
import sys

GBPS = {"mlx5_0": "392.11", "mlx5_1": "251.70", "mlx5_10": "381.00"}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("-d", dest="device", required=True)
    parser.add_argument("-i", type=int)
    parser.add_argument("-p", dest="port", type=int, required=True)
    parser.add_argument("-s", dest="size", required=True)
    parser.add_argument("-D", dest="seconds")
    parser.add_argument("-x")
    parser.add_argument("-F", action="store_true")
    parser.add_argument("--report_gbits", action="store_true")
    parser.add_argument("peer", nargs="?")
    options = parser.parse_args()
    if options.peer:
        with socket.create_connection((options.peer, options.port), 20) as other:
            other.sendall(b"begin")
            other.recv(1)
    else:
        with socket.create_server(("", options.port)) as server:
            server.settimeout(60)
            server.accept()[0].sendall(b"k")
    if options.device not in GBPS:
        sys.exit(f"Couldn't initialize ROCE device {options.device}")
    print(" #bytes     #iterations    BW peak[Gb/sec]    BW average[Gb/sec]   MsgRate[Mpps]")
    print(f" {options.size}    1000           0.00               {GBPS[options.device]}             0.01")


if __name__ == "__main__":
    main()
