"""Settings of the daemons: the loader, file formats, error messages and the `gateway.yaml` schema."""
