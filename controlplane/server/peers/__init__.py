"""Shares cards between the servers of `akv serve --peers` (docs/design/peers.md)."""
