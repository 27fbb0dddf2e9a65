"""Leader side of the fleet: agent streams, node inventory and shard scheduling.

A model has replicas, and a replica has one shard (an engine process) on each of its nodes. Three counters
fence stale messages: the term identifies a leadership, the incarnation an agent process, and the generation
one start of a shard. A shard's generation is unrelated to that of a cache namespace.
"""
