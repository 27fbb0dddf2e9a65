"""LMCache integration: an L2 adapter for its multiprocess server."""

import lmcache

from akv_client.compat.releases import check_release

# Before the imports that another release may break.
check_release("LMCache", lmcache.__version__)

from akv_client.lmcache.adapter import AkvL2Adapter

__all__ = ["AkvL2Adapter"]
