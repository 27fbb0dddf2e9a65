"""Commands grouped by subject. Each module's `register` adds its commands to the Typer app."""
