"""Prints the IPv4 addresses at which a card can listen over RDMA.

The Helm chart runs this program before it starts a storage pod's cards.

Usage: python -m controlplane.apps.rdma_addresses [INTERFACE...]

The chart cannot simply use the pod's own address: that address is often on a management network without RDMA,
and a card exits if it cannot listen on an address.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys
from collections.abc import Collection
from contextlib import ExitStack

import psutil

from controlplane.base.addresses import is_loopback
from controlplane.base.logging import configure_logging, get_logger

_MAX_ADDRESSES = 15  # Gateways use at most 16 paths to a card, and one path is reserved for TCP.
_RDMA_PS_TCP = 0x0106  # the port space of reliable connections

log = get_logger("rdma")


def _candidates(interfaces: Collection[str]) -> list[str]:
    """Return the non-loopback IPv4 addresses of `interfaces`. An empty collection selects all interfaces."""
    return sorted(
        {
            entry.address
            for name, entries in psutil.net_if_addrs().items()
            if not interfaces or name in interfaces
            for entry in entries
            if entry.family == socket.AF_INET and not is_loopback(entry.address)
        }
    )


def _try_binding(address: str) -> None:
    """Bind a free RDMA port and release it.

    Raises:
        OSError: No usable RDMA device has this address.
    """
    library = ctypes.CDLL("librdmacm.so.1", use_errno=True)
    identifier = ctypes.c_void_p()
    sockaddr_in = struct.pack("=HH4s8x", socket.AF_INET, 0, socket.inet_aton(address))
    with ExitStack() as cleanup:
        _check(library.rdma_create_id(None, ctypes.byref(identifier), None, _RDMA_PS_TCP))
        cleanup.callback(library.rdma_destroy_id, identifier)
        _check(library.rdma_bind_addr(identifier, sockaddr_in))


def _check(result: int) -> None:
    if result != 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))


def main() -> None:
    configure_logging("rdma-addresses")
    usable = []
    errors = set()
    for address in _candidates(sys.argv[1:]):
        try:
            _try_binding(address)
        except OSError as error:
            errors.add(str(error))
        else:
            usable.append(address)
    if not usable:
        log.warning(
            "No RDMA address; the card serves only TCP",
            errors=sorted(errors),
            fix="check `rdma link` on the node and storage.card.rdmaInterfaces, then delete this pod",
        )
    sys.stdout.writelines(f"{address}\n" for address in usable[:_MAX_ADDRESSES])


if __name__ == "__main__":
    main()
