"""Detection of stalled agent streams."""

from __future__ import annotations

import grpc

from controlplane.fleet.leader.agents.connections import Connection, Connections


async def test_only_stalled_stream_is_closed() -> None:
    connections = Connections()
    stuck, idle = (Connection(node, 1) for node in ("stuck", "idle"))
    for connection in (stuck, idle):
        connections.attach(connection)
    stuck.writing_since = 100.0
    connections.close_stalled(129.9, 30.0)
    assert not stuck.closed.done()
    connections.close_stalled(130.0, 30.0)
    connections.close_stalled(999.0, 30.0)
    assert stuck.closed.result().code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert stuck.closed.result().details == "node stuck has read no command for 30 s"
    assert not idle.closed.done()
    stuck.writing_since = None
