"""Mark cards healthy, sick or unknown: `verdict` decides, `damping` filters, `updater` writes to etcd."""
