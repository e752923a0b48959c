"""Selections: the node chooses among the records of a scan, and sends only the hits."""
