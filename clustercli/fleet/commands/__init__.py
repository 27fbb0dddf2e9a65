"""The fleet's commands. Each module adds its commands to `clustercli fleet` in `register`."""
