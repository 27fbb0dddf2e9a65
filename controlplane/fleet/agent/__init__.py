"""Node agent: reports hardware to the cluster leader, installs engines and supervises shards."""
