"""The decisions of the cluster service, without I/O or a clock. Start reading at `decide`."""
