"""A complete cluster on one machine, shared by the demo, the benchmarks and the tests."""

from akvcli.local.card import LocalCard
from akvcli.local.cluster import LocalCluster
from akvcli.local.gateway import LocalGateway
from akvcli.local.process import LocalClusterError, WaitTimeoutError

__all__ = ["LocalCard", "LocalCluster", "LocalClusterError", "LocalGateway", "WaitTimeoutError"]
