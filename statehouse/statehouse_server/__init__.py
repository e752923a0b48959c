"""The Statehouse server."""
