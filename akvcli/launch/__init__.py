"""The search for a gateway and the `docker run` line, which `akv run` adds to `akv_client.attach`."""
