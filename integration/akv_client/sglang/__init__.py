"""SGLang integration: a HiCache storage backend."""

import sglang

from akv_client.compat.releases import check_release

# Before the imports that another release may break.
check_release("SGLang", sglang.__version__)

from akv_client.sglang.backend import AkvStorage

__all__ = ["AkvStorage"]
