"""Live state of the quorum, standing alarms and the age of stale records."""
