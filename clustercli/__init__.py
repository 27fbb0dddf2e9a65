"""clustercli, the operator's command line."""
