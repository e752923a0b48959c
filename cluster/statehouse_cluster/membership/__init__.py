"""Cluster membership: bootstrap, adding learners, and deciding which peers may connect."""
