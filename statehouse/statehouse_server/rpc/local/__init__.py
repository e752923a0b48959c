"""Serves the API to processes on the same machine, over a Unix socket."""
