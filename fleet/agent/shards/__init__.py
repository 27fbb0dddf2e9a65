"""Supervision of engine processes. Each runs under a shim process and survives agent restarts."""
