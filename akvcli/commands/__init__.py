"""The subcommands of `akv`, one per module."""
