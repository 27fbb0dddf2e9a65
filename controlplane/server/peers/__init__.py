"""Shares cards between the servers of `akv serve --peers` (docs/internals/architecture.md)."""
