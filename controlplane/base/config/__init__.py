"""YAML configuration: strict loading, error messages and the `gateway.yaml` schema."""
