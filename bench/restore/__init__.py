"""The parts of the benchmark `restore`."""
