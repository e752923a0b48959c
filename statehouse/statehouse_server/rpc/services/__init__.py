"""The native services: each call from request to response."""
