"""LMCache integration: an L2 adapter for its multiprocess server."""

from akv_client.lmcache.adapter import AkvL2Adapter

__all__ = ["AkvL2Adapter"]
