"""Human-readable output of each command."""
