"""Leader side of the fleet: agent streams, node inventory and shard scheduling.

A model has replicas, and a replica has one shard (an engine process) on each of its nodes. Three counters are
used to reject stale messages. The term identifies one period of leadership, the incarnation identifies one
agent process, and the generation identifies one start of a shard. A shard's generation is unrelated to a
cache namespace's generation.

A standby is a cluster host that is not the leader. A shard is unclaimed if it runs on a node without a
matching `Assignment`, and the leader stops such shards.
"""
