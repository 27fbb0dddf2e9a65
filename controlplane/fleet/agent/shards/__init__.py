"""Supervision of engine processes. Each engine runs under a shim process and survives agent restarts."""
