"""The marks of a test module that uses `bench.links.ShapedCluster`."""

import pytest

from bench.links import unavailable_reason

REQUIRES_LINKS = [
    pytest.mark.root,
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or ""),
]
