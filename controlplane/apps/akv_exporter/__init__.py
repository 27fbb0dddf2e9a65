"""`akv-exporter`, the Prometheus exporters of a cluster host."""
