"""Static check that every unary gRPC call and handler has a deadline."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from grpc_health.v1 import health_pb2

from akv.etcd import etcd_pb2
from akv.v1 import agent_pb2, cluster_pb2, dataplane_pb2, fleet_pb2, pki_pb2, recovery_pb2
from tests.support.paths import REPO_ROOT

PRODUCT = ("akv", "clustercli", "controlplane", "dataplane", "integration")
MODULES = (agent_pb2, cluster_pb2, dataplane_pb2, etcd_pb2, fleet_pb2, health_pb2, pki_pb2, recovery_pb2)
METHODS = [
    method
    for module in MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
UNARY = {method.name for method in METHODS if not (method.client_streaming or method.server_streaming)}
# The services on port 5000. The dataplane's only caller sets its own deadlines.
SERVICERS = ("controlplane/cluster", "controlplane/fleet/leader")


def sources(*folders: str) -> Iterator[Path]:
    for folder in folders:
        yield from sorted((REPO_ROOT / folder).rglob("*.py"))


def calls_without_deadline(tree: ast.AST) -> list[int]:
    """Return the line numbers of unary stub calls without `timeout=`."""
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return [
        call.lineno
        for call in calls
        if isinstance(call.func, ast.Attribute)
        and call.func.attr in UNARY
        and not ast.unparse(call.func.value).endswith("_pb2")  # a message that is named like a method
        and not any(keyword.arg == "timeout" for keyword in call.keywords)
    ]


def handlers_without_deadline(tree: ast.AST) -> list[str]:
    """Return the unary handlers that do not delegate to the deadline wrapper."""
    classes = [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]
    servicers = [found for found in classes if any("Servicer" in ast.unparse(base) for base in found.bases)]
    handlers = [node for found in servicers for node in found.body if isinstance(node, ast.AsyncFunctionDef)]
    return [
        handler.name
        for handler in handlers
        if handler.name in UNARY and not ast.unparse(handler.body[-1]).startswith("return await self._run(")
    ]


def test_calls_and_handlers_have_deadlines() -> None:
    calls, handlers = {}, {}
    for path in sources(*PRODUCT):
        tree, name = ast.parse(path.read_text(encoding="utf-8")), str(path.relative_to(REPO_ROOT))
        calls[name] = calls_without_deadline(tree)
        handlers[name] = handlers_without_deadline(tree) if name.startswith(SERVICERS) else []
    assert {name: found for name, found in calls.items() if found} == {}
    assert {name: found for name, found in handlers.items() if found} == {}


def test_check_detects_missing_deadlines() -> None:
    code = "async def f(s):\n    await s.GetCluster(request)\n    await s.GetCluster(request, timeout=1)\n"
    assert calls_without_deadline(ast.parse(code)) == [2]
    bad = "class A(x.SomeServicer):\n    async def GetCluster(self, r, c):\n        return await work()\n"
    assert handlers_without_deadline(ast.parse(bad)) == ["GetCluster"]
    good = bad.replace("work()", "self._run(c, 1, work)")
    assert handlers_without_deadline(ast.parse(good)) == []
