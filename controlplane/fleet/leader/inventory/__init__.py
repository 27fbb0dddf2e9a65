"""Node hardware, software and liveness, as reported by agents."""
