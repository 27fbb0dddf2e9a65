"""Configure Prometheus and read the card and ping metrics."""
