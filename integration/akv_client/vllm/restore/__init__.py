"""Takes a vLLM request from its lookup to its restore or recompute. Start with `restores`."""
