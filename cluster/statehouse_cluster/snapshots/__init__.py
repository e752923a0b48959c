"""Snapshot transfer to followers whose missing log entries have been compacted."""
