"""The cluster's active alarms."""
