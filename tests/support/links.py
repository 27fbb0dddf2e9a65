"""The marks of a test module that uses `bench.links.ShapedCluster`."""

import pytest

from bench.links import unavailable_reason

REQUIRES_LINKS = [
    pytest.mark.root,
    pytest.mark.unavailable(unavailable_reason()),
]
