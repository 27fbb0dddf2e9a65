"""What the server and the cluster know about cards and gateways: usage, wear, traffic, checks and alarms."""
