"""The failure comparison: the same faults applied to akv and to its alternatives."""
