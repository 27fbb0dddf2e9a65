"""The import contracts in pyproject.toml reject forbidden imports."""

import re
import tomllib

import grimp
import pytest

from tests.support.paths import REPO_ROOT
from tools.import_table import Table, broken_imports, parse_rows


def contracts() -> list[dict[str, object]]:
    config = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())
    found: list[dict[str, object]] = config["tool"]["importlinter"]["contracts"]
    return found


def project_table() -> Table:
    rows = next(contract["rows"] for contract in contracts() if contract["type"] == "import_table")
    assert isinstance(rows, list)
    return parse_rows(rows)


def violations(importer: str, imported: str) -> list[str]:
    """Check a graph with one import against the project's table."""
    graph = grimp.ImportGraph()
    for module in (importer, imported):
        graph.add_module(module)
    graph.add_import(importer=importer, imported=imported)
    return list(broken_imports(graph, project_table()))


@pytest.mark.parametrize(
    ("importer", "imported"),
    [
        ("controlplane.model.slots", "controlplane.base.logging"),
        ("controlplane.base.logging", "controlplane.model.cards"),
        ("controlplane.etcd.client", "controlplane.cluster.controller"),
        ("controlplane.etcd.client", "akv.v1.plan_pb2"),
        ("controlplane.cluster.controller", "controlplane.server.service"),
        ("controlplane.server.service", "controlplane.cluster.settings"),
        ("controlplane.server.service", "controlplane.etcd.client"),
        ("controlplane.gateway.poll", "controlplane.etcd.client"),
        ("controlplane.gateway.poll", "controlplane.cluster.controller"),
        ("controlplane.gateway.poll", "dataplane.config"),
        ("controlplane.gateway.poll", "akv.etcd.etcd_pb2"),
        ("controlplane.exporters.card", "controlplane.etcd.client"),
        ("controlplane.cluster.controller", "controlplane.apps.awide_cluster"),
        ("dataplane.servicer", "controlplane.gateway.control"),
        ("akv_client.client", "dataplane._native"),
        ("akv_client.client", "akv.v1.plan_pb2"),
        ("clustercli.main", "controlplane.etcd.client"),
        ("controlplane.cluster.controller", "controlplane.fleet.leader.service"),
        ("controlplane.server.service", "controlplane.fleet.catalogue"),
        ("controlplane.server.service", "akv.cli.local.process"),
        ("akv.cli.commands.demo", "bench.suites"),
        ("controlplane.apps.awide_cluster", "akv_client.client"),
        ("controlplane.apps.awide_cluster", "akv.cli.local.process"),
    ],
)
def test_forbidden_import_is_reported(importer: str, imported: str) -> None:
    lines = violations(importer, imported)
    assert len(lines) == 1
    assert f"{importer} imports {imported}" in lines[0]


@pytest.mark.parametrize(
    ("importer", "imported"),
    [
        ("controlplane.cluster.controller", "controlplane.model.health"),
        ("controlplane.gateway.poll", "akv.v1.dataplane_pb2"),
        ("controlplane.apps.awide_cluster", "controlplane.cluster.service"),
        ("dataplane.config", "controlplane.gateway.config.schema"),
        ("dataplane.servicer", "dataplane._native"),
        ("clustercli.main", "akv.v1.cluster_pb2"),
    ],
)
def test_allowed_import_passes(importer: str, imported: str) -> None:
    assert violations(importer, imported) == []


def test_package_without_row_is_reported() -> None:
    graph = grimp.ImportGraph()
    graph.add_module("novelty.main")
    assert list(broken_imports(graph, project_table())) == ["novelty.main has no row in the import table"]


def test_row_without_arrow_is_rejected() -> None:
    with pytest.raises(ValueError, match="has no '->'"):
        parse_rows(["controlplane.model"])


def test_every_controlplane_package_has_a_row() -> None:
    packages = {f"controlplane.{path.parent.name}" for path in REPO_ROOT.glob("controlplane/*/__init__.py")}
    assert packages <= set(project_table())


def test_no_module_repeats_the_name_of_its_folder() -> None:
    packages = ("akv", "bench", "clustercli", "controlplane", "dataplane", "integration/akv_client")
    modules = [path for package in packages for path in (REPO_ROOT / package).rglob("*.py")]
    handwritten = [path for path in modules if "_pb2" not in path.stem]
    assert [path for path in handwritten if path.parent.name in path.stem.split("_")] == []


def test_benchmarks_name_no_module_of_the_tests() -> None:
    """import-linter cannot see a module that is named in a string, as for `python -m`."""
    modules = (REPO_ROOT / "bench").rglob("*.py")
    assert [path for path in modules if re.search(r'\btests\.\w|"tests[/"]', path.read_text())] == []
