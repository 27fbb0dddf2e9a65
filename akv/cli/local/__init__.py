"""A complete cluster on one machine, shared by the demo, the benchmarks and the tests."""

from akv.cli.local.card import LocalCard
from akv.cli.local.cluster import LocalCluster
from akv.cli.local.gateway import LocalGateway
from akv.cli.local.process import LocalClusterError, WaitTimeoutError

__all__ = ["LocalCard", "LocalCluster", "LocalClusterError", "LocalGateway", "WaitTimeoutError"]
