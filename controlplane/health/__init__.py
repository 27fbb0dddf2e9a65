"""Usage, wear, traffic, checks and alarms of cards and gateways, for the server and the cluster."""
