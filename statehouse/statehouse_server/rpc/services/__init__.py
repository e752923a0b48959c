"""The statehouse.v2 services."""
