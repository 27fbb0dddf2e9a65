"""One adapter per cache. Each is imported only by the worker whose environment has its dependencies."""
