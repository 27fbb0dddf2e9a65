"""Leader side of the fleet: agent streams, node inventory and shard scheduling."""
