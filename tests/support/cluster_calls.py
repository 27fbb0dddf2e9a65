"""A call on any stub, with the error handling of clustercli."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import grpc

from akv.v1 import cluster_pb2_grpc
from clustercli.call import connect
from clustercli.target import Target

T = TypeVar("T")


def call_cluster(
    target: Target,
    timeout: float,
    action: str,
    method: Callable[[Any], Callable[..., T]],
    request: Any,
    service: Callable[[grpc.Channel], Any] = cluster_pb2_grpc.ClusterServiceStub,
) -> T:
    """Make one unary call on a new channel and return its response.

    Args:
        target: Host to call.
        timeout: Deadline in seconds.
        action: Command name, used as the prefix of error messages.
        method: Selects the method from the stub.
        request: Request message.
        service: Stub class.

    Raises:
        CallError: The host was unreachable or returned an error.
    """
    with connect(target, timeout, action) as channel:
        return method(service(channel))(request, timeout=timeout)
