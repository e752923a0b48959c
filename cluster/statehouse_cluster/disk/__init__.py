"""A node's persistent Raft state: its identity, its vote and its log."""
