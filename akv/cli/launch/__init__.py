"""Helpers of `akv run` that find or start the gateway, and build the `docker run` line."""
