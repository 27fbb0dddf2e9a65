"""`akv-control`, a gateway's control process."""
