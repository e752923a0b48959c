"""Implements the client's calls once, as coroutines that both clients run."""
