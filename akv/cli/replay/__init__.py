"""Replays request traces through a gateway the way an inference engine would."""
