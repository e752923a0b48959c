"""Defines the plain data that calls return, and works with it without a cluster."""
