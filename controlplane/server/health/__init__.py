"""Observes the server, and derives its alarms, metrics and checks from each observation."""
