"""Compatibility helpers for both engines: release checks, flag parsing and function patching."""
