"""A cluster with one network namespace per host, for faults such as partitions and clock skew."""
