"""Marks for tests that need an optional storage backend."""

import pytest

from dataplane._native import BACKENDS

needs_spdk = pytest.mark.skipif("kv-spdk" not in BACKENDS, reason="built without SPDK")
