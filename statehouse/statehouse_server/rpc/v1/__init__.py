"""The gateway for the v1 protocol, served by every node."""
