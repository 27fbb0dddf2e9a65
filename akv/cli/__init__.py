"""The `akv` command: sizing, one server, verification, the fault demo and trace replay."""
