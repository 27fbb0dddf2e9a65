"""The `akv` command: a local cluster (`up`), the fault demo (`demo`) and trace replay (`replay`)."""
