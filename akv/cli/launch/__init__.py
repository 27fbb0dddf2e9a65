"""Helpers of `akv run` that find the gateway and build the `docker run` line."""
