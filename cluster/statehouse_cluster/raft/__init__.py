"""Raft, built on pysyncobj. No other package imports the library. Start reading at node.py."""
