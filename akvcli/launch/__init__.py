"""What `akv run` adds to `akv_client.attach`: the search for a gateway, and the `docker run` line."""
