"""SGLang integration: a HiCache storage backend."""

from akv_client.sglang.backend import AkvStorage

__all__ = ["AkvStorage"]
