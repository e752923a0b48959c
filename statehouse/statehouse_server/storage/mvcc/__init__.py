"""Multi-version reads of an agent's keys, including those that a fork inherits."""
