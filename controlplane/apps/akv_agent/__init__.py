"""`akv-agent`, the node agent."""
