"""Hardware discovery. The /sys and /proc roots are parameters, for containers and tests."""
